//! Sequences that random runs seldom reach.

use common::configuration::Reconfiguration;

use super::*;
use crate::disk::Crash;
use crate::layout::Layout;

/// A calm run on five nodes, four of which are log servers with three replicas, past its warm-up.
fn warm_run() -> Run {
    warm_run_by(|_| {})
}

fn warm_run_with(log_servers: Vec<u64>, replication: u8) -> Run {
    warm_run_by(|config| {
        (config.layout.log_servers, config.layout.replication) = (log_servers, replication);
    })
}

fn warm_run_by(adjust: impl FnOnce(&mut Config)) -> Run {
    let mut configs = (0..).map(|seed| Config::draw(Randomness::new(seed)));
    let mut config = configs.find(|config| config.is_calm).unwrap();
    let log_servers = vec![1, 2, 3, 4];
    config.layout =
        Layout { nodes: 5, candidates: 2, log_servers, replication: 3, ..Layout::single() };
    // The standby must not take the place of a log server that a test stops.
    config.knobs.replace_after_ms = 0;
    config.knobs = common::Knobs { degraded_after_ms: 400, slow_log_ms: 20, ..config.knobs };
    config.profile.disk.barrier_ns = MS;
    (config.writers, config.mix.think_us) = (2, 20_000);
    // Only so that the end compares the replicas.
    config.rates.configure_ms = u64::from(u32::MAX);
    adjust(&mut config);
    let seed = config.seed;
    let mut run = Run::new(config, Randomness::new(seed), &Options::default());
    run.start_all();
    run.until("streams", WARM_UP_MS_MAX, |run| run.shared.borrow().has_streams()).unwrap();
    run
}

fn absent(run: &Run) -> Vec<NodeId> {
    run.world.register_state().generations.pop().unwrap().absent
}

/// Begins a change of three log servers with two replicas, then tries to lose n3.
fn lose_during(wanted: Reconfiguration) -> Run {
    let mut run = warm_run_with(vec![1, 2, 3], 2);
    run.advance(200).unwrap();
    run.request(wanted);
    run.until("the change", LIVENESS_MS, Run::is_changing).unwrap();
    run.turn(Turn::Fault(Fault::Lose { node: 3, removed_after_ms: 100 }));
    run
}

fn until_mark(run: &mut Run, mark: Mark) {
    run.until(mark.name(), LIVENESS_MS, |run| run.marks.contains_key(&mark)).unwrap();
}

#[test]
fn a_change_discards_no_log_and_waits_for_a_log_server_that_is_missing() {
    let mut run = warm_run();
    run.advance(200).unwrap();
    let mut wanted = Reconfiguration::default();
    wanted.remove = vec![NodeId(3)];
    run.request(wanted);
    run.until("the change", LIVENESS_MS, Run::is_changing).unwrap();
    run.world.crash(NodeId(4), Crash::Kill);
    run.advance(3_000).unwrap();
    assert_eq!((absent(&run), run.is_changing()), (vec![NodeId(4)], true));

    run.through_chaos().and_then(|()| run.through_end()).unwrap();
    let last = run.world.register_state().generations.pop().unwrap();
    assert_eq!(BTreeSet::from_iter(last.log_servers), [1, 2, 4].map(NodeId).into());
    assert_eq!(run.marks.get(&Mark::ObsoleteLogDiscarded), None);
    assert!(run.marks.contains_key(&Mark::HistoryAttached));
}

#[test]
fn a_cluster_waits_for_a_lost_node_with_a_last_replica_and_then_loses_nothing() {
    let mut run = warm_run_with(vec![1, 2, 3], 2);
    run.advance(200).unwrap();
    run.world.crash(NodeId(2), Crash::Kill);
    run.until("the next epoch", LIVENESS_MS, |run| absent(run) == [NodeId(2)]).unwrap();
    run.advance(200).unwrap();
    run.world.lose(NodeId(3));
    run.world.start(NodeId(2));
    run.advance(3_000).unwrap();
    assert_eq!((absent(&run), run.is_serving()), (vec![NodeId(2)], false));

    run.through_chaos().and_then(|()| run.through_end()).unwrap();
    assert_eq!(run.struck.get("last_replica_returned"), Some(&1));
}

/// A removal of n3 in which a leader of 0.2.0 has begun to rebuild the log of n1.
fn old_rebuild_run() -> Run {
    let mut run = warm_run();
    run.advance(200).unwrap();
    let mut wanted = Reconfiguration::default();
    wanted.remove = vec![NodeId(3)];
    run.request(wanted);
    run.until("the change", LIVENESS_MS, Run::is_changing).unwrap();
    run.begin_old_rebuild().unwrap();
    assert_eq!(run.struck.get(old_rebuild::OLD_REBUILD), Some(&1));
    run
}

#[test]
fn a_rebuild_of_an_old_leader_is_finished() {
    let mut run = old_rebuild_run();
    until_mark(&mut run, Mark::ObsoleteLogDiscarded);
    run.through_end().unwrap();
    assert!(!run.is_changing() && run.marks.contains_key(&Mark::HistoryAttached));
}

#[test]
fn a_rebuild_of_an_old_leader_is_withdrawn_while_another_replica_is_missing() {
    let mut run = old_rebuild_run();
    run.world.crash(NodeId(4), Crash::Kill);
    until_mark(&mut run, Mark::RebuildWithdrawn);
    run.until("the return", LIVENESS_MS, |run| absent(run) == [NodeId(4)]).unwrap();
    run.through_chaos().and_then(|()| run.through_end()).unwrap();
    assert_eq!(run.marks.get(&Mark::ObsoleteLogDiscarded), None);
}

#[test]
fn a_log_reports_its_releases_when_it_opens() {
    let mut run = warm_run_with(vec![1, 2, 3], 3);
    run.advance(200).unwrap();
    let mut wanted = Reconfiguration::default();
    wanted.replication = Some(2);
    run.request(wanted);
    until_mark(&mut run, Mark::StreamReleased);
    run.advance(500).unwrap();
    assert_eq!(run.struck.get(reconfigure::STORED_RELEASE), None);
    for node in [1, 2, 3].map(NodeId) {
        run.world.crash(node, Crash::Kill);
    }
    run.through_chaos().and_then(|()| run.through_end()).unwrap();
    assert!(run.struck.contains_key(reconfigure::STORED_RELEASE));
}

#[test]
fn a_stored_release_is_wrong_if_the_node_has_held_the_stream_since_its_last_block() {
    let mut run = warm_run_with(vec![1, 2, 3], 3);
    let mut wanted = Reconfiguration::default();
    (wanted.add, wanted.remove) = (vec![NodeId(4)], vec![NodeId(3)]);
    run.request(wanted);
    let is_placed = |run: &Run| {
        run.register_backups
            .last()
            .unwrap()
            .generations
            .last()
            .unwrap()
            .log_servers
            .contains(&NodeId(4))
    };
    run.until("the new log server", LIVENESS_MS, is_placed).unwrap();
    let stream = *run.reconfigurations.streams.first().unwrap();
    let opening = Peer { node: NodeId(4), incarnation: Incarnation(u64::MAX) };
    run.note_accepted(NodeId(4), [stream].into_iter());
    let judged = run.judge_release(opening.endpoint(Role::LogServer), stream);
    assert_eq!(judged.unwrap_err().rule, "I18.released");
}

#[test]
fn a_slow_log_server_is_left_out_and_returns() {
    let mut run = warm_run();
    let until = run.world.now().plus_ns(3_000 * MS);
    run.world.disk_mut(NodeId(3)).slow(50, until);
    until_mark(&mut run, Mark::DegradedLogLeftOut);
    run.until("the exclusion", LIVENESS_MS, |run| absent(run) == [NodeId(3)]).unwrap();
    until_mark(&mut run, Mark::LogServerReturned);
    run.through_chaos().and_then(|()| run.through_end()).unwrap();
}

#[test]
fn the_end_waits_for_a_recovery_although_no_call_is_open() {
    // The last node has only a proxy.
    for killed in [1..=5, 5..=5] {
        let mut run = warm_run_by(|config| config.layout.proxies = vec![5]);
        run.through_chaos().and_then(|()| run.through_end()).unwrap();
        let epoch = |run: &Run| run.world.register_state().generations.pop().unwrap().epoch;
        let before = epoch(&run);
        for node in killed.map(NodeId) {
            run.world.crash(node, Crash::Kill);
            run.world.start_if_down(node);
        }
        assert!(!run.is_serving());
        run.through_end().unwrap();
        assert!(epoch(&run) > before);
    }
}

#[test]
fn adding_a_log_server_at_replication_two_survives_the_loss_of_another() {
    let mut wanted = Reconfiguration::default();
    wanted.add = vec![NodeId(4)];
    let mut run = lose_during(wanted);
    assert_eq!(run.struck.get(reconfigure::LOSS_DURING_CHANGE), Some(&1));
    run.until("the switch", LIVENESS_MS, |run| !run.is_changing()).unwrap();
    run.through_chaos().and_then(|()| run.through_end()).unwrap();
    let last = run.world.register_state().generations.pop().unwrap();
    assert_eq!(BTreeSet::from_iter(last.log_servers), [1, 2, 4, 5].map(NodeId).into());
}

#[test]
fn raising_replication_from_two_survives_the_loss_of_a_log_server() {
    let mut wanted = Reconfiguration::default();
    wanted.replication = Some(3);
    let mut run = lose_during(wanted);
    assert_eq!(run.world.lost(), Some(NodeId(3)));
    run.until("the switch", LIVENESS_MS, |run| !run.is_changing()).unwrap();
    run.through_chaos().and_then(|()| run.through_end()).unwrap();
    let last = run.world.register_state().generations.pop().unwrap();
    assert_eq!((last.replication, last.log_servers.len()), (3, 3));
}

#[test]
fn no_node_is_lost_during_a_change_to_replication_one() {
    let mut wanted = Reconfiguration::default();
    wanted.replication = Some(1);
    assert_eq!(lose_during(wanted).world.lost(), None);
}

/// Four log servers with three replicas and no standby, of which n3 stays down.
fn healing_run() -> Run {
    let mut run = warm_run_by(|config| {
        (config.layout.nodes, config.knobs.replace_after_ms) = (4, 700);
    });
    run.advance(200).unwrap();
    run.world.crash(NodeId(3), Crash::Kill);
    until_mark(&mut run, Mark::HealingBegan);
    run
}

#[test]
fn the_streams_of_a_lost_log_server_move_to_the_others() {
    let mut run = healing_run();
    until_mark(&mut run, Mark::PlacementChanged);
    let last = run.world.register_state().generations.pop().unwrap();
    assert_eq!((last.log_servers.len(), last.absent, last.replication), (3, vec![], 3));
    run.through_chaos().and_then(|()| run.through_end()).unwrap();
}

#[test]
fn healing_does_not_turn_spreading_on() {
    let mut run = warm_run_by(|config| {
        (config.layout.nodes, config.knobs.replace_after_ms) = (4, 700);
        config.knobs.spread_replicas = 1;
    });
    let is_spread =
        |run: &Run| run.world.register_state().membership.seats.configuration().is_spread;
    let mut wanted = Reconfiguration::default();
    wanted.spread = Some(false);
    run.request(wanted);
    run.advance(2_000).unwrap();
    run.world.crash(NodeId(3), Crash::Kill);
    let is_healed = |run: &Run| {
        let last = run.world.register_state().generations.pop().unwrap();
        last.log_servers.len() == 3 && last.absent.is_empty()
    };
    run.until("healing", LIVENESS_MS, is_healed).unwrap();
    assert!(!is_spread(&run));
}

#[test]
fn healing_is_cancelled_if_the_log_server_returns_first() {
    let mut run = healing_run();
    run.until("the change", LIVENESS_MS, Run::is_changing).unwrap();
    // The switch waits for n4.
    run.world.crash(NodeId(4), Crash::Kill);
    run.through_chaos().and_then(|()| run.through_end()).unwrap();
    assert!(run.marks.contains_key(&Mark::HealingCancelled));
    assert_eq!(run.world.register_state().generations.pop().unwrap().log_servers.len(), 4);
}
