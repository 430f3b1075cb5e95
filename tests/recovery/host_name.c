/* Preloaded in front of the C library: the name in $HOST_NAME stands for the address in the file $HOST_RECORD.
 * No name server is asked about it.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <netdb.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

typedef int (*lookup)(const char *, const char *, const struct addrinfo *, struct addrinfo **);

int getaddrinfo(const char *host, const char *port, const struct addrinfo *wanted, struct addrinfo **found) {
    lookup real = (lookup)dlsym(RTLD_NEXT, "getaddrinfo");
    int is_numeric = wanted && (wanted->ai_flags & AI_NUMERICHOST);
    if (!host || is_numeric || strcmp(host, getenv("HOST_NAME")))
        return real(host, port, wanted, found);

    char address[16] = "";
    int record = open(getenv("HOST_RECORD"), O_RDONLY | O_CLOEXEC);
    if (record < 0)
        return EAI_AGAIN;
    ssize_t length = read(record, address, sizeof address - 1);
    close(record);
    return length > 0 ? real(address, port, wanted, found) : EAI_AGAIN;
}
