# Declarations for portable.h and the C library.
#
# Counterparts: none.
from libc.stdint cimport int64_t, uint64_t, uint32_t

cdef extern from "portable.h" nogil:
    ctypedef struct pthread_t:
        pass
    ctypedef struct pthread_mutex_t:
        pass
    int pthread_mutex_lock(pthread_mutex_t*)
    int pthread_mutex_trylock(pthread_mutex_t*)
    int pthread_mutex_unlock(pthread_mutex_t*)
    int pthread_join(pthread_t, void**)
    int pthread_detach(pthread_t)
    pthread_t pthread_self()
    int pthread_equal(pthread_t, pthread_t)
    void rb_mutex_init(pthread_mutex_t*)

    struct pollfd:
        int fd
        short events
        short revents
    int poll(pollfd*, unsigned long, int)
    enum: POLLIN, POLLOUT

    enum: POLLNVAL
    enum: EINTR, EAGAIN, EINPROGRESS, ECONNREFUSED, ETIMEDOUT
    int errno
    char* strerror(int)
    enum: AF_UNIX, AF_UNSPEC, SOCK_STREAM, AI_NUMERICHOST, AI_NUMERICSERV, SHUT_WR, MSG_NOSIGNAL, MSG_DONTWAIT
    ctypedef unsigned int socklen_t
    struct sockaddr:
        pass
    struct sockaddr_storage:
        int ss_family
    struct sockaddr_un:
        int sun_family
        char sun_path[108]
    struct addrinfo:
        int ai_flags
        int ai_family
        int ai_socktype
        socklen_t ai_addrlen
        sockaddr* ai_addr
        addrinfo* ai_next
    int getaddrinfo(const char*, const char*, const addrinfo*, addrinfo**)
    void freeaddrinfo(addrinfo*)
    const char* gai_strerror(int)
    int connect(int, const sockaddr*, socklen_t)
    ssize_t send(int, const void*, size_t, int)
    ssize_t recv(int, void*, size_t, int)
    int shutdown(int, int)
    ssize_t read(int, void*, size_t)
    ssize_t write(int, const void*, size_t)
    int getentropy(void*, size_t)

    int64_t rb_now_ns()
    void rb_set_clock_offset_ns(int64_t)
    int rb_atomic_add(int*, int)
    int rb_load(int*)
    void rb_store(int*, int)
    int64_t rb_load64(int64_t*)
    void rb_store64(int64_t*, int64_t)
    int rb_compare_and_swap64(int64_t*, int64_t, int64_t)
    uint64_t rb_atomic_increment(uint64_t*)
    void rb_close(int)
    void rb_reset_on_close(int)
    int rb_owns_fd(int)
    void rb_set_node(int, void*)
    int rb_has_live_socket(void*)
    int rb_thread_id()
    int rb_thread_exists(int)
    void rb_name_thread(const char*)
    int usleep(unsigned int)
    int rb_socket(int)
    int rb_duplicate(int)
    void rb_no_delay(int)
    void rb_keep_alive(int)
    int rb_is_self_connected(int)
    int rb_address_text(const sockaddr_storage*, char*, size_t)
    bint rb_let_recv_block(int, int64_t)
    int rb_socket_error(int)
    int rb_pipe(int*)
    void rb_close_pipe(int*)
    int rb_timer()
    bint rb_set_timer(int, int64_t)
    int rb_start_thread(pthread_t*, void* (*)(void*) noexcept nogil, void*, int)
    int rb_generation
    void rb_watch_forks(void (*)() noexcept nogil)
    uint64_t rb_hash(const char*, size_t)
    ctypedef struct rb_event:
        pass
    void rb_event_init(rb_event*)
    void rb_event_reset(rb_event*)
    uint32_t rb_event_word(rb_event*)
    int rb_event_consume(rb_event*)
    void rb_event_sleep(rb_event*, uint32_t, int64_t)
    int rb_event_set(rb_event*)
    void rb_event_wake(rb_event*, int)
    void rb_event_wake_all(rb_event*)
    uint32_t rb_random()
    int rb_popcount(uint64_t)
    int rb_write_decimal(char*, uint64_t)
    void rb_hex(const unsigned char*, int, char*)

cdef extern from "portable.h":
    int rb_raise() except -1

cdef extern from "Python.h":
    int PyErr_CheckSignals()
    unsigned long PyThread_get_thread_ident()
