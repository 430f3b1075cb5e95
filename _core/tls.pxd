# Declares tls.h.
#
# Counterparts: none.
from libc.stdint cimport uint64_t
from system cimport pthread_mutex_t, sockaddr, socklen_t

cdef extern from "tls.h" nogil:
    enum: RB_TLS_STRING_COUNT, RB_TLS_ERROR, RB_TLS_CLOSED, RB_HAS_OPENSSL_HEADERS
    ctypedef struct rb_tls:
        pass
    ctypedef struct rb_tls_settings:
        char* text[9]
        int verifies
        int checks_name
        int least_version
        int verify_flags
        int security_level
        pthread_mutex_t mutex
    const char* rb_tls_load(const char*, int)
    rb_tls* rb_tls_open(rb_tls_settings*, const char*, char*, size_t)
    void rb_tls_close(rb_tls*)
    void rb_tls_encrypt(rb_tls*, const char**, size_t*)
    void rb_tls_feed(rb_tls*, const char*, size_t)
    ssize_t rb_tls_read(rb_tls*, char*, size_t)
    size_t rb_tls_output(rb_tls*, const char**)
    int rb_tls_is_open(rb_tls*)
    int rb_is_plaintext(const sockaddr*, socklen_t)
    const char* RB_NO_TLS
    void rb_tls_cause(rb_tls*, char*, size_t)
    void rb_tls_free(rb_tls_settings*)
