/* Lets a Python process under callgrind say what is counted. Loaded with ctypes by bench/instructions/client.py. */

#include <valgrind/callgrind.h>

void start(void) { CALLGRIND_START_INSTRUMENTATION; }

void zero(void) { CALLGRIND_ZERO_STATS; }

void dump(void) { CALLGRIND_DUMP_STATS; }
