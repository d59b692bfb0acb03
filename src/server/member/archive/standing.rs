//! [`ArchiveState`]: the state of a member's archive, in the status and in the metrics.

use serde::{Deserialize, Serialize};

use crate::data_dir::UNTIL_DELETED;
use crate::member::status::{DiagnosisKind, Health, Notes, Part, Sentence};
use kat_archive::{Error, Fault, Summary, VerificationResult, now_millis, short_time};
use kat_proto::units::{duration, size};
use kat_wire::api::Gauge;

/// The archive lag, in seconds, above which the status reports a problem. One failed upload must
/// not raise an alert.
const ARCHIVE_LAG_SECONDS_MAX: u64 = 30;
/// The tolerated archive lag, in seconds, while a base (a full copy of the store) is uploaded.
const BASE_LAG_SECONDS_MAX: u64 = 1800;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ArchiveState {
    /// The location of the archive; empty if the member has no archive.
    pub url: String,
    /// Whether this member writes the archive. If not, it reports only its URL and its own errors.
    pub writes: bool,
    /// The age, in seconds, of the oldest write that the archive may lack.
    pub behind_seconds: u64,
    /// Whether the archive can be restored up to its newest upload.
    pub is_whole: bool,
    pub is_writing_base: bool,
    /// The raft log index that the newest upload covers.
    pub index: u64,
    pub problem: Option<Error>,
    /// The error of this member's last archive verification, if it failed and no later verification
    /// has passed.
    pub unverified: Option<Error>,
    pub summary: Option<Summary>,
    /// The summaries of the archive's other timelines: the histories of other clusters, such as
    /// this cluster before a restore.
    pub others: Vec<Summary>,
}

/// Describes an archive timeline (one cluster's history) in one line: the restorable period, the
/// lag, the gaps and the last verification. Both ends of the printed period are valid restore
/// points.
pub fn describe(summary: &Summary, behind_seconds: Option<u64>) -> String {
    describe_with(Detail::Full, summary, behind_seconds)
}

/// The length of a timeline's description.
#[derive(Clone, Copy, PartialEq)]
enum Detail {
    Full,
    /// Fits a line of the status: omits the period's end, which the lag implies, and "no gaps".
    Brief,
}

/// Describes in one line which period the archive can restore, and its last verification.
fn describe_with(detail: Detail, summary: &Summary, behind_seconds: Option<u64>) -> String {
    let Some((first, last)) = summary.spans.first().zip(summary.spans.last()) else {
        let base = if summary.damaged == 0 { "the first" } else { "a new" };
        return format!("nothing is restorable before {base} base is complete");
    };
    // The time is rounded up, so that the printed second is restorable. `true` adds the date.
    let from = short_time((first.from_millis + 999).min(last.to_millis), true);

    let behind = behind_seconds.map(|it| format!(", {} behind", duration(it))).unwrap_or_default();
    let gaps = match summary.gaps() {
        0 if detail == Detail::Brief => String::new(),
        0 => ", no gaps".to_owned(),
        1 => ", 1 gap".to_owned(),
        gaps => format!(", {gaps} gaps"),
    };
    let check = summary.last_check.map_or("not verified yet".to_owned(), |check| {
        let age = duration(((now_millis() - check.millis).max(0) / 1000).unsigned_abs());
        format!("{} {age} ago", if check.passed { "verified" } else { "verification FAILED" })
    });

    let to = match detail {
        Detail::Full => format!(" to {}", short_time(last.to_millis, true)),
        Detail::Brief => String::new(),
    };
    format!("restorable from {from}{to}{behind}{gaps}; {check}")
}

impl ArchiveState {
    pub fn has_failed_check(&self) -> bool {
        self.unverified.is_some() || self.last_verification().is_some_and(|check| !check.passed)
    }

    pub(super) fn last_verification(&self) -> Option<VerificationResult> {
        self.summary.as_ref()?.last_check
    }

    /// Returns the newest archived revision if it can be restored, or else 0.
    pub(super) fn restorable_revision(&self) -> i64 {
        match &self.summary {
            Some(summary) if self.is_whole => summary.revision,
            _ => 0,
        }
    }

    /// Describes the member's archive timeline in one line, if the member knows the timeline.
    pub fn line(&self) -> Option<String> {
        self.line_with(Detail::Full)
    }

    fn line_with(&self, detail: Detail) -> Option<String> {
        let mut summary = self.summary.clone()?;
        if let Some(check) = &mut summary.last_check {
            check.passed &= self.unverified.is_none();
        }
        Some(describe_with(detail, &summary, self.writes.then_some(self.behind_seconds)))
    }

    /// Adds the archive's lines and problems to the status of a member.
    pub(super) fn add_to_status(&self, notes: &mut Notes) {
        let name = notes.name();
        notes.fact("archive", self);
        if let Some(line) = self.line_with(Detail::Brief) {
            notes.line("Archive", line);
        }

        // The other timelines belong to other clusters, such as this one before a restore.
        for Summary { timeline, bytes, is_replaced, .. } in &self.others {
            let timeline = format!("{}/{timeline} ({})", self.url, size(*bytes));
            match is_replaced {
                true => notes.line("Kept", format!("timeline {timeline} until {UNTIL_DELETED}")),
                false => notes.line("Timeline", format!("{timeline} is another cluster's")),
            }
        }

        let is_behind = self.behind_seconds > ARCHIVE_LAG_SECONDS_MAX;
        let behind = Part::figure(duration(self.behind_seconds));
        let member = Part::member(name);
        let problem = match &self.problem {
            Some(why) if !self.writes => {
                let values = [member, Part::words(why)];
                Some((Sentence::new("{} could not write the archive: {}", values), &*why.fix))
            }
            // These errors are not transient, so they are reported without a lag.
            Some(why) if matches!(why.fault, Fault::Key | Fault::Usage | Fault::Unsafe) => {
                let values = [member, Part::words(why)];
                Some((Sentence::new("{} cannot write the archive: {}", values), &*why.fix))
            }
            Some(why) if is_behind => {
                let values = [member, behind, Part::words(why)];
                Some((Sentence::new("the archive of {} is {} behind: {}", values), &*why.fix))
            }
            None if is_behind
                && (!self.is_writing_base || self.behind_seconds > BASE_LAG_SECONDS_MAX) =>
            {
                let text = Sentence::new("the archive of {} is {} behind", [member, behind]);
                Some((text, "check its disk or its bucket"))
            }
            _ => None,
        };

        if let Some((text, fix)) = problem {
            notes.problem(DiagnosisKind::Backup, Health::Degraded, text, fix);
        }
        if let Some(Error { what, fix, .. }) = self.failed_check() {
            notes.problem(DiagnosisKind::Backup, Health::Degraded, what, &fix);
        }
    }

    /// Returns an error that describes the last verification, if it failed.
    pub fn failed_check(&self) -> Option<Error> {
        let why = self.unverified.as_ref().map(|why| format!(": {why}")).unwrap_or_default();
        let what = format!("the last verification of the archive {} has failed{why}", self.url);
        let fix = "a member repeats it soon, after a new base if objects are damaged; or run: \
                   kat-agent archive verify";
        self.has_failed_check().then(|| Fault::Damaged.error(what, fix))
    }

    /// Returns the metrics of the archive, each with its name and its help text.
    pub(super) fn gauges(&self) -> Vec<Gauge> {
        let summary = self.summary.clone().unwrap_or_default();
        let number = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
        let began = summary.spans.first().map_or(0, |span| span.from_millis / 1000);
        let checked = summary.last_check.map_or(0, |check| check.millis / 1000);

        vec![
            ("kat_archive_writer", "Whether this member writes the archive.", self.writes.into()),
            (
                "kat_archive_lag_seconds",
                "Age of the oldest write that the archive may lack.",
                number(self.behind_seconds),
            ),
            (
                "kat_archive_failing",
                "Whether this member's last access to the archive has failed.",
                self.problem.is_some().into(),
            ),
            (
                "kat_archive_gaps",
                "Number of periods that the archive cannot restore.",
                number(summary.gaps() as u64),
            ),
            (
                "kat_archive_bytes",
                "Size of this cluster's timeline in the archive.",
                number(summary.bytes),
            ),
            (
                "kat_archive_oldest_timestamp_seconds",
                "Oldest time that the archive can restore, or 0.",
                began,
            ),
            (
                "kat_archive_verify_timestamp_seconds",
                "End time of the archive's last verification, or 0.",
                checked,
            ),
            (
                "kat_archive_verify_failed",
                "Whether the archive's last verification has failed.",
                self.has_failed_check().into(),
            ),
        ]
    }
}
