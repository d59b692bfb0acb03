//! The decision for clusters whose members are named by letters.

use super::*;

const HOUR: Duration = Duration::from_secs(3600);

struct World {
    members: Vec<Member>,
    removed: Vec<MemberId>,
    /// The names of the members for which no process answers.
    down: &'static str,
    matched: Vec<(MemberId, LogIndex)>,
    is_compatible: bool,
    now: Duration,
}

fn empty(name: &str) -> Claim {
    Claim { name: name.to_owned(), peer_urls: vec![format!("http://{name}:1")], old: None }
}

fn damaged(name: &str, id: MemberId) -> Claim {
    Claim { peer_urls: Vec::new(), old: Some(id), ..empty(name) }
}

impl World {
    /// Voters with the ids 1, 2, 3 and so on, which have served.
    fn new(names: &str, down: &'static str) -> World {
        let member = |(id, name): (u64, char)| Member {
            id,
            name: name.to_string(),
            peer_ur_ls: vec![format!("http://{name}:1")],
            client_ur_ls: vec![format!("http://{name}:2")],
            is_learner: false,
        };
        let members = (1..).zip(names.chars()).map(member).collect();
        let removed = Vec::new();
        let matched = Vec::new();
        World { members, removed, down, matched, is_compatible: false, now: 500_000 * HOUR }
    }

    /// Takes one step. Returns the new id after the last one.
    fn step(&mut self, claim: &Claim) -> Result<Option<MemberId>, Denial> {
        let up = self.members.iter().filter(|member| !self.down.contains(&member.name));
        let answering: Vec<_> = up.map(|member| MemberId(member.id)).collect();
        let World { members, removed, matched, is_compatible, now, .. } = &*self;
        let answering = &answering;
        let is_compatible = *is_compatible;
        let now = *now;
        match decide(claim, &Cluster { members, removed, is_compatible, answering, matched, now })?
        {
            Step::Admit(id) => return Ok(Some(id)),
            Step::Change(Request::MemberAdd(add)) => self.members.extend(add.member),
            Step::Change(Request::MemberRemove(remove)) => self.remove(MemberId(remove.member)),
            Step::Change(other) => panic!("{other:?}"),
        }
        Ok(None)
    }

    fn remove(&mut self, id: MemberId) {
        self.members.retain(|member| member.id != id.0);
        self.removed.push(id);
    }

    fn admit(&mut self, claim: &Claim) -> Result<MemberId, Denial> {
        (0..3).find_map(|_| self.step(claim).transpose()).expect("there are three steps")
    }

    /// Does what a successor does when it has caught up.
    fn start(&mut self, id: MemberId) {
        let member = self.members.iter_mut().find(|member| member.id == id.0).unwrap();
        member.client_ur_ls = vec!["http://new:2".to_owned()];
        member.is_learner = !is_to_vote(id, &self.removed);
    }
}

#[test]
fn the_successor_is_added_before_the_old_member_is_removed_and_any_step_can_be_repeated() {
    for claim in [empty("c"), damaged("c", MemberId(3))] {
        let mut world = World::new("abc", "c");
        assert_eq!((world.step(&claim), world.members.len()), (Ok(None), 4));
        world.now += HOUR;
        world.members.reverse();
        assert_eq!((world.step(&claim), &world.removed[..]), (Ok(None), &[MemberId(3)][..]));
        let id = world.step(&claim).unwrap().unwrap();
        assert_eq!(world.step(&claim), Ok(Some(id)));
        let new = &world.members[0];
        assert!(new.id == id.0 && new.is_learner && new.peer_ur_ls == ["http://c:1"]);
        assert!(is_to_vote(id, &world.removed) && !is_to_vote(MemberId(7), &world.removed));
    }
}

#[test]
fn an_id_with_which_a_process_has_acknowledged_entries_is_not_handed_out_again() {
    let mut world = World::new("abc", "c");
    let first = world.admit(&empty("c")).unwrap();
    world.matched.push((first, LogIndex(9)));
    assert_eq!(world.admit(&damaged("c", MemberId(3))), Err(Denial::Removed));
    let second = world.admit(&empty("c")).unwrap();
    assert!(world.removed.contains(&first) && is_to_vote(second, &world.removed));
    assert!(is_continued(MemberId(3), &world.members, &world.removed));
    world.remove(second);
    assert!(!is_continued(MemberId(3), &world.members, &world.removed));
}

#[test]
fn a_denial_changes_no_member() {
    let check = |mut world: World, claim: Claim, denial: Denial| {
        let before = world.members.clone();
        assert_eq!((world.admit(&claim), world.members), (Err(denial), before));
    };
    check(World::new("abc", ""), empty("c"), Denial::Answers(MemberId(3)));
    check(World::new("abc", "bc"), empty("c"), Denial::NoQuorum);
    check(World::new("abcd", "cd"), empty("c"), Denial::NoQuorum);
    check(World::new("ab", "b"), empty("b"), Denial::TooFewVoters);
    check(World::new("a", "a"), empty("a"), Denial::TooFewVoters);
    check(World { is_compatible: true, ..World::new("abc", "c") }, empty("c"), Denial::Migration);
    check(World::new("abc", "c"), empty("d"), Denial::Unknown);
    check(World::new("abc", "c"), Claim { name: "d".to_owned(), ..empty("c") }, Denial::Unknown);
    check(World::new("abc", "c"), damaged("c", MemberId(9)), Denial::Unknown);
    let mut without_d = World::new("abcd", "d");
    without_d.remove(MemberId(4));
    check(without_d, damaged("d", MemberId(4)), Denial::Removed);
}

#[test]
fn an_abandoned_replacement_blocks_no_other_one() {
    let mut world = World::new("abcde", "de");
    let ids = ["d", "e"].map(|name| world.admit(&empty(name)).unwrap());
    assert!(ids.iter().all(|id| is_to_vote(*id, &world.removed)));
}

#[test]
fn a_successor_keeps_the_peer_urls_of_the_member() {
    let mut world = World::new("abc", "c");
    world
        .admit(&Claim { peer_urls: empty("elsewhere").peer_urls, ..damaged("c", MemberId(3)) })
        .unwrap();
    assert_eq!(world.members[2].peer_ur_ls, ["http://c:1"]);
}

#[test]
fn a_learner_stays_one_and_needs_no_third_voter() {
    let mut world = World::new("ab", "b");
    world.members[1].is_learner = true;
    let id = world.admit(&empty("b")).unwrap();
    assert!(!is_to_vote(id, &world.removed));
}

#[test]
fn the_third_replacement_in_a_day_is_denied() {
    let mut world = World::new("abc", "c");
    for _ in 0..2 {
        let id = world.admit(&empty("c")).unwrap();
        assert_eq!(world.admit(&empty("c")), Ok(id), "a repetition does not count");
        world.start(id);
        world.now += 11 * HOUR;
    }
    assert_eq!(world.admit(&empty("c")), Err(Denial::Limit));
    world.now += 2 * HOUR;
    assert!(world.admit(&empty("c")).is_ok());
}

#[test]
fn a_successor_that_an_operator_has_removed_does_not_block_the_next_one() {
    let mut world = World::new("abc", "c");
    world.step(&empty("c")).unwrap();
    let first = MemberId(world.members[3].id);
    world.remove(first);
    assert_ne!(world.admit(&empty("c")).unwrap(), first);
}

#[test]
fn a_suspect_leader_gives_way_to_an_intact_voter_and_a_repair_of_a_store_comes_first() {
    let check = |is_suspect, states: [State; 3]| {
        let peer =
            |(id, state)| Peer { id: MemberId(id), state, applied: LogIndex(id), leader: None };
        let peers: Vec<_> = (2..).zip(states).map(peer).collect();
        // Member 4 is a learner.
        check_stores(is_suspect, &[1, 2, 3].map(MemberId), &peers)
    };
    let intact = State::Serving;
    let damaged = State::Damaged;
    assert_eq!(check(true, [intact, damaged, intact]), Err(Denial::Suspect(Some(MemberId(2)))));
    assert_eq!(check(true, [damaged, State::Migrating, intact]), Err(Denial::Suspect(None)));
    assert_eq!(check(false, [damaged, State::Waiting, intact]), Ok(()));
    for turn in [State::Leaving, State::Fetching] {
        assert_eq!(check(false, [intact, turn, intact]), Err(Denial::Busy("member 3".to_owned())));
    }
}
