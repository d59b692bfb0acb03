//! Random sequences through a kat and a stock member of one cluster.
//!
//! Each member applies the same log with its own code, so after each sequence all members must
//! have the same keys, history, HashKV, leases, users and roles.

use tokio::runtime::Builder;

use super::super::wire::{Exchange, TIMED_OUT};
use super::session::{Sequence, Session};
use super::{QUICK, SEQUENCES, STEPS};
use crate::migration::{Api, State, lead, retry, start, swap, versions};
use crate::seed::seeds;
use crate::support::server::{Program, Server};
use crate::support::slow::is_slow;

/// The number of sequences without `KAT_SLOW`.
const SEQUENCES_QUICK: u64 = 24;

/// The first difference between the members.
fn difference(members: [&Server; 3], root_password: &str) -> Option<String> {
    let root = |member: &Server| Api::log_in(&member.endpoint(), "root", root_password);
    // The hash at the revision of a compaction depends on whether the member has kept it.
    let revision = retry("a last key is written", || root(members[0])?.write("~last", ""));
    let states =
        members.map(|member| retry("the state is read", || State::read(&root(member)?, revision)));
    (0..2).find_map(|at| {
        let difference = states[at].difference(&states[2])?;
        Some(format!("{:?} differs from the third member:\n{difference}", members[at].program()))
    })
}

fn record(exchanges: &[Exchange]) -> String {
    let line = |Exchange { asked, answered }: &Exchange| format!("{asked}\n  {answered:.200}\n");
    exchanges.iter().map(line).collect()
}

versions!(members_agree_after_random_requests: etcd_3_7, etcd_3_6, etcd_3_5);
fn members_agree_after_random_requests(stock: Program) {
    // A member that receives a snapshot loses the simple tokens of the sequence.
    let flags =
        [&QUICK[..], &["--snapshot-count=10000", "--snapshot-catchup-entries=5000"]].concat();
    let mut cluster = start(stock, 3, |builder| builder.flags(&flags));
    swap(&mut cluster[0], Program::Kat);
    let runtime = Builder::new_current_thread().enable_all().build().expect("a runtime");
    let mut sessions = {
        let _context = runtime.enter();
        [(); 2].map(|()| Session::new(cluster.remove(0).into()))
    };
    // Only the states are compared, so the members also get the requests that etcd answers wrongly.
    sessions.iter_mut().for_each(|session| session.wire.is_compared = false);
    let seeds = seeds(0..if is_slow() { SEQUENCES } else { SEQUENCES_QUICK });
    let first = seeds.start;
    for seed in seeds {
        let [kat, etcd] = &mut sessions;
        if seed == first || seed.is_multiple_of(6) {
            let members = [&kat.wire.server, &etcd.wire.server, &cluster[0]];
            lead(members[usize::from(seed / 6 % 2 == 1)], members);
        }
        let (asked, other) = if seed.is_multiple_of(2) { (kat, etcd) } else { (etcd, kat) };
        let sequence = Sequence::new(seed, STEPS);
        runtime.block_on(asked.play(&sequence));
        let report = format!(
            "SEED={first}..{}, asked: {:?}\n{}",
            seed + 1,
            asked.wire.server.program(),
            record(&asked.wire.exchanges)
        );
        let has_ended = asked.wire.server.has_ended() || other.wire.server.has_ended();
        assert!(!has_ended && !cluster[0].has_ended(), "{report}\na member has exited");
        assert!(!report.contains(TIMED_OUT), "{report}");
        let members = [&asked.wire.server, &other.wire.server, &cluster[0]];
        if let Some(difference) =
            difference(members, asked.passwords.get("root").copied().unwrap_or_default())
        {
            panic!("{report}\n{difference}");
        }
        runtime.block_on(asked.tidy_up(&sequence));
        other.continue_after(asked);
    }
    assert!(!sessions[0].wire.server.whole_log().contains("migration_diverged"));
}
