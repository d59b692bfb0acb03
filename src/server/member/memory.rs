//! Sets the memory limit of the process, and warns when a member comes near it.
//!
//! Caches and queues are scaled to the limit (`core/budget.rs`). The key index is not: it holds
//! every key. The memory in use is the anonymous memory of the process. The resident size also
//! includes the program's pages, and a cgroup's usage includes the page cache, but the kernel frees
//! both when it must.

use std::sync::{LazyLock, Once, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::Serialize;

use super::status::{DiagnosisKind, Health, Notes, Observer, Part, Sentence};
use crate::config::MemoryLimit;
use crate::process::Cgroups;
use kat_core::budget::{self, used_bytes};
use kat_core::replica::Replica;
use kat_core::tasks::next_check;
use kat_proto::units::size;
use kat_wire::api::Api;

const MEMORY_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How often the limit is read while the process grows by less than `QUIET_GROWTH_BYTES_MAX`.
/// Reading the files of the cgroups is the largest part of an idle member's work.
const QUIET_LIMIT_READ_INTERVAL: Duration = Duration::from_secs(10);
const QUIET_GROWTH_BYTES_MAX: u64 = 1 << 20;
/// The number of consecutive memory checks without a shortage after which the same warning may be
/// logged again. Memory use rises and falls with load.
const CHECKS_BEFORE_WARNING_RESET: u32 = 150;

/// The assumed maximum growth of memory use under load, in bytes per millisecond.
const GROWTH_BYTES_PER_MILLI_MAX: u64 = 2 << 20;

/// The most recent non-default memory limit that a member in this process was started with.
static MEMORY_LIMIT_SETTING: Mutex<MemoryLimit> = Mutex::new(MemoryLimit::Auto);
static PROCESS_CGROUPS: LazyLock<Cgroups> = LazyLock::new(Cgroups::of_current_process);
static MEMORY_PRESSURE_CALLBACK: OnceLock<fn(bool)> = OnceLock::new();

/// The memory of a member's process, in bytes.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct MemoryUsage {
    used_bytes: u64,
    limit_bytes: Option<u64>,
    /// The estimated size of the key index, in bytes.
    index_bytes: u64,
}

/// A warning about a memory shortage, for the log and the status.
#[derive(Debug, PartialEq)]
struct MemoryWarning {
    event: &'static str,
    text: Sentence,
    fix: &'static str,
}

/// Sets the memory limit of the process. Call it before a member is opened.
pub fn limit_memory(setting: MemoryLimit) {
    if setting != MemoryLimit::Auto {
        *MEMORY_LIMIT_SETTING.lock() = setting;
    }
    refresh_memory_limit();
}

/// Sets the memory budget from the setting and the cgroup's limit, whichever is lower.
fn refresh_memory_limit() {
    // Held until the limit is set, so that an older setting cannot overwrite a newer one.
    let setting = MEMORY_LIMIT_SETTING.lock();
    budget::set_limit(match *setting {
        MemoryLimit::Off => None,
        MemoryLimit::Auto => PROCESS_CGROUPS.memory_limit(),
        MemoryLimit::Bytes(bytes) => {
            Some(PROCESS_CGROUPS.memory_limit().unwrap_or(bytes).min(bytes))
        }
    });

    // One thread watches for memory pressure, from the first time that there is a limit.
    if budget::limit().is_some()
        && let Some(&notify) = MEMORY_PRESSURE_CALLBACK.get()
    {
        static STARTED: Once = Once::new();
        let thread = std::thread::Builder::new().name("kat-memory".to_owned());
        STARTED.call_once(|| drop(thread.spawn(move || watch_memory_pressure(notify))));
    }
}

/// Registers a callback that is notified whether the process uses more than two thirds of its
/// memory limit. The allocator keeps freed memory for a while, which is faster, but can double the
/// peak under load.
pub fn on_memory_pressure(notify: fn(bool)) {
    MEMORY_PRESSURE_CALLBACK.get_or_init(|| notify);
}

/// Polls the resident size, more often the nearer it is to two thirds of the limit, and calls
/// `notify` while it is above that threshold and once when it falls below.
fn watch_memory_pressure(notify: fn(bool)) {
    let mut was_high = false;
    loop {
        let threshold = budget::limit().unwrap_or(u64::MAX) / 3 * 2;
        let left = threshold.saturating_sub(budget::resident_bytes());
        let is_high = left == 0;
        if is_high || was_high {
            notify(is_high);
        }
        was_high = is_high;

        let millis =
            if is_high { 1000 } else { (left / GROWTH_BYTES_PER_MILLI_MAX).clamp(10, 1000) };
        std::thread::sleep(Duration::from_millis(millis));
    }
}

/// Adds the memory and its warnings to the status and the metrics.
pub(super) fn register_memory_status(observer: &Observer, api: &Api, replica: Replica) {
    let name = "kat_memory_used_bytes";
    let help = "Memory of the process, without mapped files.";
    api.add_gauges(move || vec![(name, help, used_bytes().cast_signed())]);
    observer.add(move |notes| MemoryUsage::with_used(used_bytes(), &replica).add_to_status(notes));
}

/// Rereads the memory limit, which can change while a container runs, and logs warnings. Never
/// returns.
pub(super) async fn run_memory_monitor(replica: Replica) {
    let mut known = None;
    let mut logged = None;
    // `quiet` counts the checks without a shortage. After enough of them, the warning in `logged`
    // may be logged again.
    let mut quiet = 0;
    // When the limit was last read, and the least memory in use since then.
    let mut read_at = Instant::now();
    let mut least_used = 0;
    loop {
        let used = used_bytes();
        least_used = used.min(least_used);
        if used - least_used > QUIET_GROWTH_BYTES_MAX
            || read_at.elapsed() >= QUIET_LIMIT_READ_INTERVAL
        {
            refresh_memory_limit();
            read_at = Instant::now();
            least_used = used;
        }

        let memory = MemoryUsage::with_used(used, &replica);
        if memory.limit_bytes != known {
            known = memory.limit_bytes;
            let event = "memory_limit";
            let limit = known.map_or("none".to_owned(), size);
            tracing::info!(
                event,
                bytes = known,
                "caches and queues follow the memory limit: {limit}"
            );
        }

        match memory.shortage_warning("this member") {
            Some(MemoryWarning { event, text, fix }) => {
                if logged.replace(event) != Some(event) {
                    tracing::warn!(event, hint = fix, "{text}");
                }
                quiet = 0;
            }
            None if quiet < CHECKS_BEFORE_WARNING_RESET => quiet += 1,
            None => logged = None,
        }

        next_check(MEMORY_CHECK_INTERVAL).await;
    }
}

impl MemoryUsage {
    fn with_used(used_bytes: u64, replica: &Replica) -> MemoryUsage {
        MemoryUsage {
            used_bytes,
            limit_bytes: budget::limit(),
            index_bytes: replica.reader().index_bytes(),
        }
    }

    fn add_to_status(&self, notes: &mut Notes) {
        notes.fact("memory", self);
        let of = self.limit_bytes.map(|limit| format!(" of {}", size(limit))).unwrap_or_default();
        notes.line("Memory", format!("{}{of}", size(self.used_bytes)));
        if let Some(MemoryWarning { text, fix, .. }) = self.shortage_warning(&notes.name()) {
            notes.problem(DiagnosisKind::Memory, Health::Degraded, text, fix);
        }
    }

    /// Returns a warning if the key index exceeds half of the memory limit, or memory use reaches
    /// 80% of the limit. `name` is the subject of the warning's text.
    fn shortage_warning(&self, name: &str) -> Option<MemoryWarning> {
        let limit = self.limit_bytes?;
        let used = Part::figure(size(self.used_bytes));
        let index = Part::figure(size(self.index_bytes));
        let of = Part::figure(size(limit));

        if self.index_bytes > limit / 2 {
            let text = Sentence::new(
                "{} needs about {} for its index of keys, which will not fit into its memory \
                 limit of {} under load",
                [Part::member(name), index, of],
            );
            let fix = "Raise the limit to twice the index, or delete keys and compact";
            return Some(MemoryWarning { event: "index_too_large", text, fix });
        }

        let percent = self.used_bytes.saturating_mul(100) / limit;
        if percent < 80 {
            return None;
        }

        let values = [Part::member(name), used, Part::figure(format!("{percent}%")), of];
        Some(MemoryWarning {
            event: "memory_high",
            text: Sentence::new("{} uses {} of memory, {} of its limit of {}", values),
            fix: "Raise the limit, or find the load: kat-agent top",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_comes_at_four_fifths_of_the_limit_or_for_an_index_of_half() {
        let event = |used_bytes, index_bytes, limit_bytes| {
            MemoryUsage { used_bytes, limit_bytes, index_bytes }
                .shortage_warning("a")
                .map(|it| it.event)
        };
        assert_eq!([event(799, 500, Some(1000)), event(u64::MAX, u64::MAX, None)], [None; 2]);
        assert_eq!(event(800, 0, Some(1000)), Some("memory_high"));
        assert_eq!(event(600, 501, Some(1000)), Some("index_too_large"));
    }
}
