//! [`Alarms`]: the active alarms of members, until an operator disarms them.

use std::collections::BTreeSet;

use super::outcome::StoreDamage;
use super::rejection::Rejection;
use super::schema::ALARMS_FAMILY;
use crate::engine::Batch;
use kat_proto::etcdserverpb::alarm_request::AlarmAction;
use kat_proto::etcdserverpb::{AlarmMember, AlarmRequest, AlarmType};

/// The set of active alarms, each identified by its type and its member.
#[derive(Default)]
pub(super) struct Alarms(BTreeSet<Alarm>);

/// An alarm type, as its number in etcd's API, so that an unknown type is kept too.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct AlarmKind {
    rank: u8,
    number: i32,
}

type Alarm = (AlarmKind, u64);

/// The first byte of the row key of an alarm whose type is unknown.
const UNKNOWN_TYPE_TAG: u8 = 0;

impl AlarmKind {
    const CORRUPT: AlarmKind = AlarmKind::from_number(AlarmType::Corrupt as i32);
    const NO_SPACE: AlarmKind = AlarmKind::from_number(AlarmType::Nospace as i32);
    const NONE: AlarmKind = AlarmKind::from_number(AlarmType::None as i32);

    /// Returns the alarm type with this number in etcd's API. CORRUPT sorts first, then NOSPACE,
    /// then unknown types.
    const fn from_number(number: i32) -> AlarmKind {
        let rank = match number {
            2 => 0,
            1 => 1,
            _ => 2,
        };
        AlarmKind { rank, number }
    }
}

impl Alarms {
    /// Loads an alarm from the key of its stored row.
    pub(super) fn load_row(&mut self, key: &[u8]) -> Result<(), StoreDamage> {
        let Some(alarm) = parse_alarm_row_key(key) else {
            return Err(StoreDamage(format!("bad row of an alarm: {key:?}")));
        };
        self.0.insert(alarm);
        Ok(())
    }

    /// Returns all active alarms, sorted by type and member.
    pub(super) fn all(&self) -> Vec<AlarmMember> {
        self.0.iter().map(|alarm| to_alarm_member(*alarm)).collect()
    }

    /// Returns whether a CORRUPT alarm is active, which blocks all writes.
    pub(super) fn has_corrupt_alarm(&self) -> bool {
        self.0.iter().any(|(kind, _)| *kind == AlarmKind::CORRUPT)
    }

    /// Returns whether a NOSPACE alarm is active, which blocks writes that need space.
    pub(super) fn has_nospace_alarm(&self) -> bool {
        self.0.iter().any(|(kind, _)| *kind == AlarmKind::NO_SPACE)
    }

    /// Lists, raises or clears alarms. Returns the alarms for the response, and whether the set of
    /// active alarms changed.
    pub(super) fn apply_request(
        &mut self,
        request: &AlarmRequest,
        batch: &mut Batch,
    ) -> Result<(Vec<AlarmMember>, bool), Rejection> {
        let action = AlarmAction::try_from(request.action).or(Err(Rejection::Malformed))?;
        let kind = AlarmKind::from_number(request.alarm);

        // The type `NONE` selects all alarms for a list, and raises or clears nothing.
        if kind == AlarmKind::NONE {
            let all = if action == AlarmAction::Get { self.all() } else { Vec::new() };
            return Ok((all, false));
        }

        let alarm = (kind, request.member_id);
        Ok(match action {
            AlarmAction::Get => {
                let same = self.0.iter().filter(|(held, _)| *held == kind);
                (same.map(|alarm| to_alarm_member(*alarm)).collect(), false)
            }
            AlarmAction::Activate => {
                write_alarm_row(&to_alarm_member(alarm), batch);
                let is_new = self.0.insert(alarm);
                (vec![to_alarm_member(alarm)], is_new)
            }
            AlarmAction::Deactivate if self.0.remove(&alarm) => {
                batch.delete(ALARMS_FAMILY, &alarm_row_key(alarm));
                (vec![to_alarm_member(alarm)], true)
            }
            AlarmAction::Deactivate => (Vec::new(), false),
        })
    }
}

/// Adds the row of an active alarm to `batch`.
pub(super) fn write_alarm_row(alarm: &AlarmMember, batch: &mut Batch) {
    batch.put(
        ALARMS_FAMILY,
        &alarm_row_key((AlarmKind::from_number(alarm.alarm), alarm.member_id)),
        &[],
    );
}

fn to_alarm_member((kind, member_id): Alarm) -> AlarmMember {
    AlarmMember { member_id, alarm: kind.number }
}

fn parse_alarm_row_key(key: &[u8]) -> Option<Alarm> {
    let (tag, rest) = key.split_first()?;
    let (kind, member) = match *tag {
        UNKNOWN_TYPE_TAG => {
            let (number, member) = rest.split_first_chunk()?;
            (AlarmKind::from_number(i32::from_be_bytes(*number)), member)
        }
        known => (AlarmKind::from_number(i32::from(known)), rest),
    };
    Some((kind, u64::from_be_bytes(member.try_into().ok()?)))
}

fn alarm_row_key((kind, member): Alarm) -> Vec<u8> {
    let head = match kind {
        AlarmKind::NO_SPACE => vec![1],
        AlarmKind::CORRUPT => vec![2],
        AlarmKind { number, .. } => [&[UNKNOWN_TYPE_TAG][..], &number.to_be_bytes()].concat(),
    };
    [head, member.to_be_bytes().to_vec()].concat()
}
