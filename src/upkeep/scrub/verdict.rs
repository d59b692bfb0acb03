//! Compares the digests of members, and decides whose store is wrong.

use super::record::{Finding, FindingKind};
use crate::hashes::majority;
use kat_core::store::Digest;

/// One member's checksums in a scrub comparison, with its name and whether it votes.
#[derive(Clone, Debug)]
pub(super) struct MemberDigest {
    pub(super) name: String,
    pub(super) is_voter: bool,
    pub(super) digest: Digest,
}

/// The result of comparing this member's checksums with its peers' checksums.
#[derive(Debug, Default)]
pub(super) struct ComparisonVerdict {
    pub(super) findings: Vec<Finding>,
    /// Whether a majority of the voters agrees with this member's store.
    pub(super) is_confirmed: bool,
}

const KEYS_LABEL: &str = "keys";
/// The label of the checksum of password hashes. Each etcd 3.4 member salts passwords by itself, so
/// clusters that began on 3.4 have no majority for this checksum.
const PASSWORDS_LABEL: &str = "passwords";
const CHECKSUM_LABELS: [&str; 5] = [KEYS_LABEL, "leases", "users", PASSWORDS_LABEL, "members"];

impl MemberDigest {
    /// Returns the member's checksum for each of [`CHECKSUM_LABELS`].
    fn checksums(&self) -> [(i64, i64, u32); CHECKSUM_LABELS.len()] {
        let Digest { revision, compact_revision, keys, leases, users, passwords, members } =
            self.digest;
        let sum = |sum| (0, 0, sum);
        let keys = (revision, compact_revision, keys);
        [keys, sum(leases), sum(users), sum(passwords), sum(members)]
    }
}

/// Judges this member's store against its peers' digests. `voters` counts all of the cluster's
/// voters.
pub(super) fn judge_own_digest(
    own: &MemberDigest,
    peers: &[MemberDigest],
    voters: usize,
) -> ComparisonVerdict {
    let mut verdict = ComparisonVerdict::default();
    for (at, part) in CHECKSUM_LABELS.into_iter().enumerate() {
        let sum = |witness: &MemberDigest| witness.checksums()[at];
        let all: Vec<_> = peers.iter().chain([own]).collect();
        let votes = all.iter().filter(|member| member.is_voter).map(|voter| sum(voter));
        let majority = majority(votes, voters);

        // The closure lists the selected members, or returns `None`, and so no finding, if there
        // are none.
        let names = |selects: &dyn Fn(&MemberDigest) -> bool| {
            let mut names: Vec<_> =
                all.iter().filter(|member| selects(member)).map(|member| &*member.name).collect();
            names.sort_unstable();
            if names.is_empty() { None } else { Some(names.join(", ")) }
        };

        verdict.is_confirmed |= part == KEYS_LABEL && majority == Some(sum(own));
        let finding = match majority {
            Some(right) if right != sum(own) => names(&|peer| sum(peer) == right).map(|names| {
                FindingKind::Differs
                    .into_finding(format!("its {part} differ from those of {names}"))
            }),
            // A peer that differs reaches that verdict itself.
            Some(_) => None,
            // Each etcd 3.4 member salts passwords by itself, so their hashes may differ without
            // damage.
            None if part == PASSWORDS_LABEL => None,
            None => names(&|peer| sum(peer) != sum(own)).map(|names| {
                let text = format!("its {part} differ from those of {names}; no majority agrees");
                FindingKind::Disputed.into_finding(text)
            }),
        };
        verdict.findings.extend(finding);
    }

    // The majority's keys confirm the store only if no other part differs from the majority's.
    verdict.is_confirmed &=
        verdict.findings.iter().all(|finding| finding.kind != FindingKind::Differs);
    verdict
}

#[cfg(test)]
mod tests {
    use super::*;

    fn voter(name: &str, change: fn(&mut Digest)) -> MemberDigest {
        let mut digest = Digest::default();
        change(&mut digest);
        MemberDigest { name: name.to_owned(), is_voter: true, digest }
    }

    fn same(name: &str) -> MemberDigest {
        voter(name, |_| ())
    }

    fn check(own: &MemberDigest, peers: &[MemberDigest], voters: usize) -> String {
        let ComparisonVerdict { findings, is_confirmed } = judge_own_digest(own, peers, voters);
        let texts = findings.iter().map(|it| format!("{:?}: {}", it.kind, it.text));
        texts.chain(is_confirmed.then(|| "confirmed".to_owned())).collect::<Vec<_>>().join("; ")
    }

    #[test]
    fn only_the_member_outside_a_majority_differs() {
        let changes: [fn(&mut Digest); 5] = [
            |it| it.keys = 1,
            |it| it.leases = 1,
            |it| it.users = 1,
            |it| it.passwords = 1,
            |it| it.members = 1,
        ];
        for (part, change) in CHECKSUM_LABELS.into_iter().zip(changes) {
            let expected = format!("Differs: its {part} differ from those of b, c");
            assert_eq!(check(&voter("a", change), &[same("b"), same("c")], 3), expected);
            assert_eq!(check(&same("b"), &[voter("a", change), same("c")], 3), "confirmed");
        }
        let behind = voter("a", |it| it.revision = -1);
        assert!(check(&behind, &[same("b"), same("c")], 3).starts_with("Differs: its keys"));
    }

    #[test]
    fn without_a_majority_of_all_voters_no_member_is_blamed() {
        let own = voter("a", |it| it.keys = 1);
        let learner = MemberDigest { is_voter: false, ..same("c") };
        for (peers, voters) in [
            (vec![same("b")], 2),
            (vec![same("b")], 3),
            (vec![same("b"), same("c")], 4),
            (vec![same("b"), learner], 2),
            (vec![same("b"), voter("c", |it| it.keys = 2)], 3),
        ] {
            let verdict = check(&own, &peers, voters);
            assert!(verdict.starts_with("Disputed") && verdict.ends_with("agrees"), "{verdict}");
        }
        assert_eq!(check(&own, &[], 3), "");
        let salted = [voter("b", |it| it.passwords = 1), voter("c", |it| it.passwords = 2)];
        assert_eq!(check(&same("a"), &salted, 3), "confirmed");
    }
}
