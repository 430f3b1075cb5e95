/* Preloaded in front of the C library: the name in $HOST_NAME is resolved from the file $HOST_RECORD,
 * which has a delay in seconds and one or two addresses. No name server is asked about it.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

typedef int (*lookup)(const char *, const char *, const struct addrinfo *, struct addrinfo **);

int getaddrinfo(const char *host, const char *port, const struct addrinfo *wanted, struct addrinfo **found) {
    lookup real = (lookup)dlsym(RTLD_NEXT, "getaddrinfo");
    int is_numeric = wanted && (wanted->ai_flags & AI_NUMERICHOST);
    if (!host || is_numeric || strcmp(host, getenv("HOST_NAME")))
        return real(host, port, wanted, found);

    unsigned delay;
    char first[16], second[16];
    FILE *record = fopen(getenv("HOST_RECORD"), "re");
    if (!record)
        return EAI_AGAIN;
    int fields = fscanf(record, "%u %15s %15s", &delay, first, second);
    fclose(record);
    if (fields < 2)
        return EAI_AGAIN;

    if (delay)
        sleep(delay);
    int error = real(first, port, wanted, found);
    if (error || fields == 2)
        return error;
    while (*found) /* glibc frees each entry separately, so two lists can be joined */
        found = &(*found)->ai_next;
    return real(second, port, wanted, found);
}
