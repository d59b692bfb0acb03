//! [`RevisionSampleFile`]: when the store had which revision, for periodic compaction.
//!
//! The samples are in `member/revision-times`, so that a member which restarts more often than its
//! retention compacts all the same. A file that is missing,
//! damaged or of another cluster only delays the next compaction by one period.
//!
//! The file holds the samples' ages, and the wall-clock time at which it was written. While the
//! member runs, the monotonic clock ages the samples. The wall clock only measures how long the
//! member was stopped, so a machine whose clock begins in 1970 loses that time and no more.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::time::Duration;

use jiff::Timestamp;
use tokio::time::Instant;

use crate::data_dir::{DataDir, MemberFile};
use kat_core::engine::synced::{self, DEFAULT_MODE};
use kat_core::replica::Replica;
use kat_core::tasks::spawn_blocking;
use kat_proto::small_file::{self, CONFIG_BYTES_MAX};

/// The maximum number of revision samples per retention period. For a long period, the samples are
/// spaced further apart.
const SAMPLES_PER_PERIOD_MAX: u32 = 2000;

/// The beginning of 2020, in milliseconds since 1970. An earlier wall-clock time comes from a clock
/// that is not set yet, and says nothing about elapsed time.
const VALID_UNIX_MILLIS_MIN: i64 = 1_577_836_800_000;

/// Samples of the store's revision over time, for periodic compaction, and the file that keeps
/// them.
pub(super) struct RevisionSampleFile {
    path: PathBuf,
    cluster: u64,
    opened: Instant,
    samples: RevisionSamples,
    has_failed: bool,
}

impl RevisionSampleFile {
    /// Loads the revision samples that earlier runs of the member have saved. Starts without
    /// samples if the file is missing or invalid.
    pub(super) async fn open(data_dir: &DataDir, replica: &Replica) -> RevisionSampleFile {
        let path = data_dir.member().file(MemberFile::RevisionTimes);
        let cluster = replica.identity().cluster.0;
        let to_read = path.clone();
        let text = spawn_blocking(move || small_file::read_text(to_read, CONFIG_BYTES_MAX)).await;
        let text = text.ok().and_then(Result::ok).unwrap_or_default();
        let mut samples =
            RevisionSamples::decode(&text, cluster, Timestamp::now().as_millisecond())
                .unwrap_or_default();

        // A store that was rolled back will write the later revisions again.
        let newest = replica.reader().revision();
        samples.0.retain(|(_, revision)| *revision <= newest);
        RevisionSampleFile { path, cluster, opened: Instant::now(), samples, has_failed: false }
    }

    /// Records the store's current `revision`, at most once per interval `pace`. Returns the newest
    /// sampled revision that is older than `period`, which may be compacted, or `None` if there is
    /// none.
    pub(super) async fn record_and_find_expired(
        &mut self,
        revision: i64,
        period: Duration,
        pace: Duration,
    ) -> Option<i64> {
        let now = saturating_millis(self.opened.elapsed());
        let spacing = saturating_millis(pace.max(period / SAMPLES_PER_PERIOD_MAX));
        let is_new = self.samples.maybe_add(now, revision, spacing);
        let old = self.samples.prune_to_newest_expired(now, saturating_millis(period));

        if is_new {
            let text = self.samples.encode(now, self.cluster, Timestamp::now().as_millisecond());
            let path = self.path.clone();
            let new = self.path.with_extension("new");
            let write = move || synced::replace(&path, &new, text.as_bytes(), DEFAULT_MODE);
            // `has_failed` limits the warning to the first failure.
            if let Ok(Err(why)) = spawn_blocking(write).await
                && !std::mem::replace(&mut self.has_failed, true)
            {
                let event = "auto_compaction";
                let path = self.path.display().to_string();
                let text = "cannot record the times of revisions: a restart delays the compaction";
                tracing::warn!(event, path, %why, "{text}");
            }
        }
        old
    }
}

fn saturating_millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

/// Pairs of a time and the store's revision at that time, the oldest first. A time is in
/// milliseconds since the sample file was opened, so the times of earlier runs are negative.
#[derive(Debug, Default)]
struct RevisionSamples(VecDeque<(i64, i64)>);

impl RevisionSamples {
    /// Adds a sample, unless the last sample has the same revision or is younger than `spacing`.
    /// Returns whether the sample was added.
    fn maybe_add(&mut self, now: i64, revision: i64, spacing: i64) -> bool {
        let follows = |(at, last): &(i64, i64)| *last < revision && now - at >= spacing;
        let is_new = self.0.back().is_none_or(follows);
        if is_new {
            self.0.push_back((now, revision));
        }
        is_new
    }

    /// Returns the newest sampled revision that is at least `period` milliseconds old, and drops
    /// all older samples.
    fn prune_to_newest_expired(&mut self, now: i64, period: i64) -> Option<i64> {
        let newest = self.0.partition_point(|(at, _)| now - at >= period).checked_sub(1)?;
        self.0.drain(..newest);
        self.0.front().map(|(_, revision)| *revision)
    }

    /// Encodes the samples as text: a line with the checksum of the rest, a line with the cluster
    /// ID and the wall-clock time, and a line for each sample with its age and revision.
    fn encode(&self, now: i64, cluster: u64, time_of_day: i64) -> String {
        let lines = self.0.iter().map(|(at, revision)| format!("{} {revision}\n", now - at));
        let body = format!("{cluster:x} {time_of_day}\n{}", lines.collect::<Vec<_>>().concat());
        format!("{:08x}\n{body}", crc32c::crc32c(body.as_bytes()))
    }

    /// Parses the text of `encode`; `None` if it is damaged or belongs to another cluster.
    fn decode(text: &str, cluster: u64, time_of_day: i64) -> Option<RevisionSamples> {
        let (checksum, body) = text.split_once('\n')?;
        let mut lines = body.lines().map(|line| line.split_once(' '));
        let (id, written) = lines.next()??;
        if checksum != format!("{:08x}", crc32c::crc32c(body.as_bytes()))
            || id != format!("{cluster:x}")
        {
            return None;
        }

        let written: i64 = written.parse().ok()?;
        // `stopped` is the time since the file was written. A clock that was not set, or that has
        // gone back, adds none.
        let stopped =
            if written < VALID_UNIX_MILLIS_MIN { 0 } else { time_of_day.max(written) - written };

        // Times count from the opening of the file, so those of earlier runs are negative.
        let sample = |line: Option<(&str, &str)>| {
            let (age, revision) = line?;
            Some((-stopped.checked_add(age.parse().ok()?)?, revision.parse().ok()?))
        };
        lines.map(sample).collect::<Option<_>>().map(RevisionSamples)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revisions_younger_than_the_period_are_kept() {
        let mut samples = RevisionSamples::default();
        let mut take = |now: i64, revision: i64| {
            samples.maybe_add(now, revision, 1);
            samples.prune_to_newest_expired(now, 10)
        };
        assert_eq!([take(0, 5), take(4, 7), take(9, 9)], [None; 3]);
        assert_eq!(take(10, 11), Some(5));
        assert_eq!(take(11, 11), Some(5), "the compaction may have failed");
        assert_eq!(take(30, 12), Some(11), "the newest of several");
    }

    /// Runs a member again and again, for `up` after it was stopped for `down`. Its revision is the
    /// true time. Returns the longest history that it had at the end of a run.
    fn longest_history(up: i64, down: i64, clock: impl Fn(i64, i64) -> i64) -> i64 {
        const PERIOD: i64 = 1000;
        let mut file = String::new();
        let mut compacted = 0;
        let mut longest = 0;
        for start in (0..400).map(|run| run * (up + down)) {
            let mut samples =
                RevisionSamples::decode(&file, 7, clock(start, 0)).unwrap_or_default();
            for now in (0..up).step_by(100) {
                let is_new = samples.maybe_add(now, start + now, 100);
                if let Some(old) = samples.prune_to_newest_expired(now, PERIOD) {
                    assert!(old <= start + now - PERIOD, "{old} is too young at {}", start + now);
                    compacted = old;
                }
                if is_new {
                    file = samples.encode(now, 7, clock(start, now));
                }
                assert!(samples.0.len() <= 12, "{samples:?}");
            }
            longest = longest.max(start + up - compacted);
        }
        longest
    }

    #[test]
    fn a_member_that_restarts_more_often_than_its_retention_compacts() {
        for (up, down) in [(1, 20), (50, 50), (350, 10), (990, 0), (200, 5000)] {
            let longest =
                longest_history(up, down, |start, now| VALID_UNIX_MILLIS_MIN + start + now);
            assert!(longest <= 1300 + up + down, "{up} {down}: {longest}");
        }
        let longest = longest_history(550, 50, |_, now| now);
        assert!(longest < 3000, "with a clock that begins at zero: {longest}");
        // The clock is set after the file was written, and before it is read.
        let file = RevisionSamples([(0, 17)].into()).encode(0, 7, 5000);
        assert_eq!(RevisionSamples::decode(&file, 7, VALID_UNIX_MILLIS_MIN).unwrap().0, [(0, 17)]);
    }

    #[test]
    fn a_file_that_is_damaged_or_of_another_cluster_has_no_samples() {
        let text =
            RevisionSamples([(-5000, 17), (20, 90)].into()).encode(30, 7, VALID_UNIX_MILLIS_MIN);
        let read = RevisionSamples::decode(&text, 7, VALID_UNIX_MILLIS_MIN + 100).unwrap();
        assert_eq!(read.0, [(-5130, 17), (-110, 90)]);
        assert!(RevisionSamples::decode(&text, 8, 1100).is_none());
        for at in 0..text.len() {
            let mut bytes = text.clone().into_bytes();
            bytes[at] ^= 1;
            assert!(RevisionSamples::decode(&String::from_utf8(bytes).unwrap(), 7, 1100).is_none());
            assert!(RevisionSamples::decode(&text[..at], 7, 1100).is_none());
        }
    }
}
