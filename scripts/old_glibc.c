/* Functions that a static libstdc++ takes from a glibc after 2.34. `make dist` links these
 * instead, so that the program also starts on RHEL 9 and Ubuntu 22.04. */
#include <stdint.h>
#include <stdlib.h>
#include <unistd.h>

/* For std::random_device, from which RocksDB makes the IDs of its files. New in glibc 2.36. */
__attribute__((visibility("hidden"))) uint32_t arc4random(void) {
	uint32_t number;
	if (getentropy(&number, sizeof number) != 0) abort();
	return number;
}
