//! The binary `kat-agent`. `kat_cli` parses its command line.

use std::io::Write as _;
use std::process::ExitCode;

use tikv_jemalloc_ctl::{Access as _, AsName as _, opt};

/// Returns memory to the system after peaks of load, which the system's own allocator does
/// not.
#[global_allocator]
static MEMORY: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Exits without running the destructors of RocksDB's static objects. A background thread may still
/// be closing a store that is already on disk, and would abort on a destroyed mutex.
fn main() {
    kat_server::member::on_memory_pressure(return_freed_memory);
    let exit = kat_cli::main();
    kat_server::log::flush();
    std::io::stdout().flush().ok();
    let code = (0..=u8::MAX).find(|code| ExitCode::from(*code) == exit);
    signal_hook::low_level::exit(code.map_or(1, i32::from));
}

/// Makes the allocator return freed memory at once, or after its usual time (`malloc_conf.c`).
fn return_freed_memory(at_once: bool) {
    let Ok(usual): Result<usize, _> = "opt.dirty_decay_ms\0".name().read() else { return };
    // The last one is for very large allocations.
    for arena in 0..=opt::narenas::read().unwrap_or(0) {
        let name = format!("arena.{arena}.dirty_decay_ms\0");
        // It fails for an arena that no thread has used yet.
        name.as_str().name().write(if at_once { 0 } else { usual }).ok();
    }
}
