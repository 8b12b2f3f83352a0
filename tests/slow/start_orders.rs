//! Tests that three masters reach consensus regardless of their start order.

use std::time::{Duration, Instant};

use crate::support::group::MasterGroup;
use crate::support::timeouts::QUICK;

/// A leader must be elected within this time after a start, in every order.
const LEADER_WITHIN: Duration = Duration::from_secs(5);

/// The six start orders of three masters.
const ORDERS: [[usize; 3]; 6] = [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]];

#[test]
fn three_masters_in_every_start_order_have_a_leader_and_lose_nothing() {
    for order in ORDERS {
        let mut masters = MasterGroup::new(3, &QUICK);
        let started = Instant::now();
        order.iter().for_each(|nth| masters.start(*nth));
        masters.wait_leader();
        assert!(started.elapsed() < LEADER_WITHIN, "first boot, {order:?}: {:?}", started.elapsed());
        masters.wait_voters(3);
        assert_eq!(masters.set(order[0], "capacity", 200)["RESPONSE"], "OK");
        // Restart one master.
        masters.kill(order[1]);
        masters.start(order[1]);
        masters.wait_leader();
        assert_eq!(masters.get(order[1], "capacity"), 200, "{order:?}");
        // Kill all masters, and restart them in the same order.
        (0..3).for_each(|nth| masters.kill(nth));
        let started = Instant::now();
        order.iter().for_each(|nth| masters.start(*nth));
        masters.wait_leader();
        assert!(started.elapsed() < LEADER_WITHIN, "after all were killed, {order:?}: {:?}", started.elapsed());
        assert_eq!(masters.get(order[2], "capacity"), 200, "{order:?}");
    }
}
