// The settings of jemalloc in `kat-agent`; MALLOC_CONF overrides them. The build script links
// this file into the program only, so that every way to build it gives the same settings.
//
// A background thread returns freed memory to the system within 200 ms. Few arenas fragment
// little, and the threads that allocate most have caches. Allocations larger than a row are not
// cached: a dozen threads would keep megabytes of buffers long after a load has ended.
const char *malloc_conf = "background_thread:true,max_background_threads:1,narenas:4,"
                          "dirty_decay_ms:200,muzzy_decay_ms:0,tcache_max:4096";
