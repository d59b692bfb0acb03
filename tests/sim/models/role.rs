//! [`Role`]: a model of the permissions of a role, which has at most one for each range.

use kat_proto::authpb::Permission;
use kat_proto::authpb::permission::Type;

use super::{OPEN_END, Rng};

/// Ranges that share first keys, overlap and touch.
const RANGES: [(&str, &str); 8] = [
    ("k", ""),
    ("k", "l"),
    ("k", "m"),
    ("k", OPEN_END),
    ("l", ""),
    ("l", "m"),
    ("m", ""),
    ("m", OPEN_END),
];

/// The permissions, in the order of their grants.
#[derive(Debug, Default)]
pub struct Role(pub Vec<Permission>);

impl Role {
    /// Replaces all permissions for the range of this one.
    pub fn grant(&mut self, given: Permission) {
        self.revoke(&given);
        self.0.push(given);
    }

    /// Removes all permissions for the range of this one, and returns whether there were any.
    pub fn revoke(&mut self, taken: &Permission) -> bool {
        let before = self.0.len();
        self.0.retain(|held| (&held.key, &held.range_end) != (&taken.key, &taken.range_end));
        self.0.len() < before
    }

    /// Checks the permissions that a member lists, in any order.
    pub fn check(&self, listed: &[Permission]) -> Result<(), String> {
        let (expected, listed) = (describe(&self.0), describe(listed));
        if expected == listed {
            return Ok(());
        }
        Err(format!("the role has [{listed}], not [{expected}]"))
    }
}

/// Draws a range and a type.
pub fn random_permission(rng: &mut Rng) -> Permission {
    let (key, end) = RANGES[rng.place(RANGES.len())];
    let perm_type = [Type::Read, Type::Write, Type::Readwrite][rng.place(3)].into();
    Permission { perm_type, key: key.into(), range_end: end.into() }
}

fn describe(permissions: &[Permission]) -> String {
    let line = |it: &Permission| format!("{:?}..{:?} {:?}", it.key, it.range_end, it.perm_type());
    let mut lines: Vec<_> = permissions.iter().map(line).collect();
    lines.sort();
    lines.join(", ")
}
