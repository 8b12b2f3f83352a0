//! Checks that nodes do not flood programs of other authors: these receive hardly more lines than they have sent,
//! apart from occasional heartbeats and requests.

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_wire::time::{Time, micros};

use crate::context::Check;
use crate::network::Host;
use crate::plan::{Plan, Program};

/// Additional lines that may come at once, when connections are reopened and requests are repeated on each.
const BURST: u64 = 60;

/// Each node may send two unrequested lines in this time, or in a heartbeat interval if that is shorter.
const UNASKED: Duration = Duration::from_secs(1);

/// A program that describes itself as a master gets this many times as many lines: it is also asked to gossip, to admit
/// a master and to prove the key.
const MASTER_FACTOR: u64 = 4;

/// The number of lines between one program and all nodes.
#[derive(Clone, Copy, Debug, Default)]
struct Lines {
    said: u64,
    heard: u64,
}

/// The counts of all programs.
#[derive(Default)]
pub(crate) struct Flood {
    all: SortedMap<Host, Lines>,
}

impl Flood {
    /// Counts lines that a program has sent.
    pub(crate) fn says(&mut self, host: Host, bytes: &[u8]) {
        self.all.entry(host).or_default().said += lines(bytes);
    }

    /// Counts lines that a program receives, and checks the limit.
    pub(crate) fn hears(&mut self, host: Host, bytes: &[u8], plan: &Plan, now: Time) -> Check {
        let nodes = (0..plan.programs.len()).filter(|host| !plan.is_foreign(*host) && !plan.is_client(*host)).count();
        let entry = self.all.entry(host).or_default();
        entry.heard += lines(bytes);
        let said = entry.said;
        let heard = entry.heard;
        let unasked = BURST + now.as_micros() * 2 * nodes as u64 / micros(plan.interval.min(UNASKED));
        let is_master = matches!(plan.programs.get(host), Some(Program::FourTaskPeer(it)) if it.describes_itself());
        let most = said + unasked * if is_master { MASTER_FACTOR } else { 1 };
        if heard > most {
            return Err(format!(
                "program {host} has sent {said} lines and received {heard}, more than the limit of {most}"
            ));
        }
        Ok(())
    }
}

fn lines(bytes: &[u8]) -> u64 {
    bytes.iter().filter(|byte| **byte == b'\n').count() as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::masters;

    #[test]
    fn what_was_said_may_be_answered_and_little_more_comes() {
        let mut flood = Flood::default();
        let plan = Plan { interval: UNASKED, programs: masters(1, 0), ..Plan::draw(1) };
        let hears = |flood: &mut Flood, at| flood.hears(3, b"{}\n", &plan, Time::from_micros(at));
        for _ in 0..BURST {
            hears(&mut flood, 0).unwrap();
        }
        assert!(hears(&mut flood, 499_999).is_err());
        flood.says(3, b"{}\n");
        assert!(hears(&mut flood, 500_000).is_ok(), "an answer, and half a second has passed");
        assert!(hears(&mut flood, 500_000).is_err());
    }
}
