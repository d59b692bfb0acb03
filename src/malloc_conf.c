// The settings of jemalloc in `kat-agent`; MALLOC_CONF overrides them. The build script links
// this file into the program only, so that every way to build it gives the same settings.
//
// A background thread returns freed memory to the system within a second. With a shorter time, a
// stream of writes pays for a page fault on most of its buffers. Few arenas fragment little, and
// the threads that allocate most have caches. Allocations larger than a row are not cached: a dozen
// threads would keep megabytes of buffers long after a load has ended. The caches have few slots,
// because an idle thread never empties its own.
const char *malloc_conf = "background_thread:true,max_background_threads:1,narenas:4,"
                          "dirty_decay_ms:1000,muzzy_decay_ms:0,tcache_max:4096,"
                          "tcache_nslots_small_min:8,tcache_nslots_small_max:32";
