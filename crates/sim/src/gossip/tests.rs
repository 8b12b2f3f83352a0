use mutirao_peers::gossip::GossipNotice;
use mutirao_state_machine::StateMachine;
use mutirao_wire::ServiceName;
use mutirao_wire::gossip::{Bits, Packet, State};

use super::*;
use crate::tests::seeds;

fn expect_ok<T>(seed: u64, result: Result<T, impl std::fmt::Display>) -> T {
    result.unwrap_or_else(|broken| panic!("seed {seed}: {broken}"))
}

#[test]
fn changes_are_known_soon_and_idle_traffic_does_not_grow_with_the_cluster() {
    let sizes = [5, 50, 500].map(|nodes| expect_ok(1, measure_cluster(nodes, true, 1)));
    for size in &sizes {
        assert!(size.join < SECOND && size.leave < SECOND / 5, "{size:?}");
        assert!(size.kill < 3 * SECOND && size.unplug < 6 * SECOND, "{size:?}");
        // The lower bound allows for a stable cluster, which probes at a third of the normal rate.
        assert!((1.3..=4.1).contains(&size.idle.packets), "{size:?}");
    }
    assert_eq!(plot(&sizes).matches(">500</text>").count(), 3);
}

#[test]
fn everything_works_without_udp() {
    for seed in 0..5 {
        let size = expect_ok(seed, measure_cluster(30, false, seed));
        assert!(size.join.max(size.leave).max(size.kill).max(size.unplug) < 8 * SECOND, "seed {seed}: {size:?}");
    }
}

#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn heavy_loss_causes_suspicions_and_they_are_refuted() {
    assert_eq!(measure_packet_loss(0, 10 * SECOND, 1), (0, 0));
    let (suspicions, timeouts) = measure_packet_loss(30, 10 * SECOND, 1);
    assert!(suspicions > 0 && timeouts == 0, "{suspicions} suspicions, {timeouts} timeouts");
}

/// Takes `MUTIRAO_SIM_SEED`.
#[test]
fn a_suspended_node_causes_no_false_timeouts() {
    seeds(50).for_each(|seed| expect_ok(seed, check_suspension(seed)));
}

/// Takes `MUTIRAO_SIM_SEED`.
#[test]
fn all_nodes_end_with_the_winning_values() {
    seeds(3).for_each(|seed| expect_ok(seed, values(seed)));
}

#[test]
fn a_suspicion_does_not_expire_while_its_holder_is_suspended() {
    let mut cluster = GossipCluster::formed(2, 1);
    cluster.split = 1;
    cluster.run(4 * SECOND);
    assert!(cluster.nodes[0].gossip.members().iter().any(|member| member.state == State::Suspect));
    cluster.drive(0, |gossip, now| gossip.tick(now + 60 * SECOND));
    assert_eq!(cluster.nodes[0].gossip.members().live(), 2);
}

/// Takes `MUTIRAO_SIM_SEED`.
#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn partitions_heal_before_and_after_the_other_side_is_forgotten() {
    for seed in seeds(8) {
        expect_ok(seed, measure_partition(40, 40 * SECOND, seed));
        expect_ok(seed, measure_partition(2 + (seed % 8) as usize, 700 * SECOND, seed));
    }
}

#[test]
fn a_hundred_nodes_that_start_together_find_each_other() {
    let mut cluster = GossipCluster::formed(1, 1);
    (1..100).for_each(|at| cluster.start(at, 0));
    let time = expect_ok(1, converge(&mut cluster, "the start"));
    assert!(time < 4 * SECOND, "{time:?}");
}

/// Takes `MUTIRAO_SIM_SEED`.
#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn the_nodes_agree_after_any_churn() {
    for seed in seeds(60) {
        let mut cluster = GossipCluster::formed(8, seed);
        for _ in 0..20 {
            let at = 1 + cluster.rng.below(7) as usize;
            let choice = cluster.rng.below(6);
            match (cluster.nodes[at].state, choice) {
                (GossipNodeState::Running, 0) => cluster.nodes[at].state = GossipNodeState::Unplugged,
                (GossipNodeState::Running, 1) => cluster.nodes[at].state = GossipNodeState::Killed,
                (GossipNodeState::Running, 2) => {
                    cluster.drive(at, |gossip, _| gossip.leave());
                    cluster.nodes[at].state = GossipNodeState::Killed;
                }
                (GossipNodeState::Running, 3 | 4) => {
                    // Use up to 100 names, so that some profiles do not fit into a packet, which holds about 50.
                    let names =
                        (0..cluster.rng.below(100)).filter_map(|nth| ServiceName::new(format!("service-{nth}")));
                    cluster.drive(at, |gossip, now| gossip.update_profile(|it| it.services = names.collect(), now));
                }
                _ => cluster.start(at, 0),
            }
            let pause = Duration::from_millis(1 << cluster.rng.below(13));
            cluster.run(pause);
        }
        expect_ok(seed, converge(&mut cluster, "churn"));
    }
}

#[test]
fn replayed_and_misdirected_packets_are_dropped_without_an_answer() {
    let mut cluster = GossipCluster::formed(2, 1);
    let [sender, receiver] = &mut cluster.nodes[..] else { unreachable!() };
    let now = sender.gossip.deadline().unwrap();
    sender.gossip.tick(now);
    let Some(GossipNotice::Send { packet, .. }) = std::iter::from_fn(|| sender.gossip.poll_notice()).last() else {
        panic!()
    };
    let stranger = mutirao_wire::ServerId::new("stranger").unwrap();
    for (packet, is_valid) in [
        (Packet { to: Bits(1), ..packet.clone() }, false),
        (Packet { run: Bits(1), ..packet.clone() }, false),
        (Packet { from: stranger, ..packet.clone() }, false),
        (packet.clone(), true),
        (packet, false),
    ] {
        assert_eq!(receiver.gossip.on_datagram(packet, now), is_valid);
        assert_eq!(receiver.gossip.poll_notice().is_some(), is_valid);
    }
}
