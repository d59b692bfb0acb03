//! The limits of the inbox, and which thread each input wakes.

use futures::FutureExt as _;

use super::*;

fn proposal(bytes: usize) -> Proposal {
    Proposal { is_etcd: false, ..Proposal::of_etcd_entry(1, vec![0; bytes]) }
}

#[test]
fn a_full_inbox_refuses_until_it_is_emptied() {
    let inbox = Inbox::new(true);
    assert_eq!(inbox.try_queue_proposal(proposal(QUEUED_PROPOSAL_BYTES_MAX - 10)), Ok(()));
    assert_eq!(inbox.try_queue_proposal(proposal(11)), Err(Unavailable::Overloaded));
    assert_eq!(inbox.try_queue_proposal(proposal(10)), Ok(()));
    assert_eq!(inbox.take_all().len(), 1, "proposals are taken together");
    assert_eq!(inbox.try_queue_proposal(proposal(11)), Ok(()));
    inbox.close_to_requests();
    assert_eq!(inbox.try_queue_proposal(proposal(1)), Err(Unavailable::Stopped));
}

#[test]
fn reads_wait_for_other_inputs_while_a_round_is_in_flight() {
    let inbox = Inbox::new(true);
    inbox.set_read_wakeups_deferred(true);
    inbox.queue_read(oneshot::channel().0);
    assert!(inbox.lock().has_no_driver_work(true));
    inbox.set_read_wakeups_deferred(false);
    assert!(!inbox.lock().has_no_driver_work(true));
}

#[test]
fn a_turn_of_the_writer_leaves_a_wake_up_to_the_driver() {
    let inbox = Inbox::new(true);
    inbox.wake_driver();
    inbox.take_all();
    assert!(!inbox.lock().has_no_driver_work(true));
    inbox.await_inputs(Duration::ZERO);
    assert!(inbox.lock().has_no_driver_work(true));
}

#[test]
fn reads_beyond_the_bound_are_dropped() {
    let inbox = Inbox::new(false);
    let reads: Vec<_> = (0..=QUEUED_READS_MAX)
        .map(|_| {
            let (tx, rx) = oneshot::channel();
            inbox.queue_read(tx);
            rx
        })
        .collect();
    let mut closed = reads
        .into_iter()
        .map(|mut read| matches!(read.try_recv(), Err(oneshot::error::TryRecvError::Closed)));
    assert_eq!(closed.next(), Some(false), "the first one waits");
    assert_eq!(closed.next_back(), Some(true), "the last one finds no place");
}

#[test]
fn the_writer_of_a_leader_is_told_of_proposals() {
    let inbox = Inbox::new(true);
    inbox.try_queue_proposal(proposal(1)).unwrap();
    assert_eq!(inbox.await_log_writes().map(|writes| writes.len()), Some(0));
    inbox.shut_down();
    assert!(inbox.await_log_writes().is_none(), "the end has come");
}

fn message(kind: MessageType) -> peer::Message {
    peer::Message { r#type: kind.into(), ..Default::default() }
}

#[test]
fn the_thread_of_the_connections_is_woken_for_what_it_sends_or_answers() {
    let inbox = Inbox::new(false);
    let is_woken = || inbox.await_messages().now_or_never().is_some();
    assert!(!is_woken());
    assert!(inbox.try_queue_message(message(MessageType::MsgHeartbeat), 1).is_none());
    assert!(is_woken() && !is_woken());
    inbox.queue_read(oneshot::channel().0);
    assert!(is_woken());
    inbox.try_queue_proposal(proposal(1)).unwrap();
    assert!(is_woken(), "a follower passes it on");
    inbox.set_is_leader(true);
    inbox.try_queue_proposal(proposal(1)).unwrap();
    assert!(!is_woken(), "the writer of a leader takes it");
}

#[test]
fn neither_proposals_nor_other_messages_hold_up_the_other_kind() {
    use MessageType::{MsgAppendResponse, MsgPropose};
    for (many, few) in [(MsgPropose, MsgAppendResponse), (MsgAppendResponse, MsgPropose)] {
        let inbox = Inbox::new(true);
        assert!(inbox.try_queue_message(message(many), QUEUED_MESSAGE_BYTES_MAX + 1).is_none());
        assert!(inbox.try_queue_message(message(many), 1).is_some(), "{many:?}: too much waits");
        assert!(inbox.try_queue_message(message(few), 1).is_none(), "{few:?}");
        inbox.take_all();
        assert!(inbox.try_queue_message(message(many), 1).is_none());
    }
}

#[test]
fn proposals_of_other_members_are_left_to_a_writer_at_work() {
    let inbox = Inbox::new(true);
    assert!(inbox.try_queue_message(message(MessageType::MsgPropose), 1).is_none());
    assert_eq!(inbox.await_log_writes().map(|writes| writes.len()), Some(0), "the writer works");
    assert!(inbox.try_queue_message(message(MessageType::MsgHeartbeat), 1).is_none());
    assert_eq!(inbox.take_inputs_outside_writer().len(), 1, "the heartbeat alone");
    assert_eq!(inbox.take_all().len(), 1, "the proposal");
    inbox.set_is_leader(false);
    assert!(inbox.try_queue_message(message(MessageType::MsgPropose), 1).is_none());
    assert_eq!(inbox.take_inputs_outside_writer().len(), 1, "a follower takes it at once");
}

#[test]
fn a_delayed_wake_up_comes_once_for_all_proposals() {
    let inbox = Inbox::new(false);
    let is_woken = || inbox.await_messages().now_or_never().is_some();
    assert!(!is_woken());
    let delay = inbox.delay_proposal_wakeup();
    inbox.try_queue_proposal(proposal(1)).unwrap();
    assert!(inbox.delay_proposal_wakeup().is_none());
    inbox.try_queue_proposal(proposal(1)).unwrap();
    assert!(!is_woken());
    drop(delay);
    assert!(is_woken() && !is_woken());
}

#[test]
fn a_delay_on_one_thread_does_not_hold_back_the_proposals_of_another() {
    let inbox = Inbox::new(false);
    let is_woken = || inbox.await_messages().now_or_never().is_some();
    assert!(!is_woken());
    let _blocked = inbox.delay_proposal_wakeup();
    thread::scope(|scope| {
        scope.spawn(|| inbox.try_queue_proposal(proposal(1)).unwrap()).join().unwrap();
    });
    assert!(is_woken());
}
