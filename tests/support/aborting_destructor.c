// Aborts a program that runs static destructors, as RocksDB does if a thread still uses it then.

#include <stdlib.h>

__attribute__((destructor)) static void destroy(void) { abort(); }
