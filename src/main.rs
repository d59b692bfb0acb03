//! The binary `kat-agent`. `kat::cli` parses its command line.

use std::io::Write as _;
use std::process::ExitCode;

/// Returns memory to the system after peaks of load, which the system's own allocator does
/// not.
#[global_allocator]
static MEMORY: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Exits without running the destructors of RocksDB's static objects. A background thread may still
/// be closing a store that is already on disk, and would abort on a destroyed mutex.
fn main() {
    let exit = kat::cli::main();
    kat::agent::flush_log();
    std::io::stdout().flush().ok();
    let code = (0..=u8::MAX).find(|code| ExitCode::from(*code) == exit);
    signal_hook::low_level::exit(code.map_or(1, i32::from));
}
