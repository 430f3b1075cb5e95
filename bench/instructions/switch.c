/* Lets a Python process control callgrind's counters. bench/instructions/client.py loads it with ctypes. */

#include <valgrind/callgrind.h>

void start(void) { CALLGRIND_START_INSTRUMENTATION; }

void zero(void) { CALLGRIND_ZERO_STATS; }

void dump(void) { CALLGRIND_DUMP_STATS; }
