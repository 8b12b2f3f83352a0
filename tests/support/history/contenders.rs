//! Clients that compete for a lease with a short term. Checks that no two of them ever believe, each by its own clock,
//! that they hold it at the same time.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use mutirao_group::HeldLease;
use mutirao_wire::time::Time;
use serde_json::{Value, json};

use super::clients::ClusterAccess;
use super::seed::HistoryRng;
use crate::support::wait::sleep;
use crate::support::{LineClient, LineRead};

/// The shortest possible lease term.
const TERM: Duration = Duration::from_secs(1);

/// A period during which a client believed that it held the lease.
#[derive(Clone, Debug)]
pub(crate) struct HoldingPeriod {
    pub(crate) holder: String,
    pub(crate) fence: u64,
    pub(crate) from: Instant,
    pub(crate) until: Instant,
}

/// Repeatedly acquires the lease and holds it for a while, until `stop` is set.
pub(crate) fn contend(number: usize, cluster: &dyn ClusterAccess, seed: u64, stop: &AtomicBool) -> Vec<HoldingPeriod> {
    let mut contender =
        Contender { cluster, rng: HistoryRng::new(seed, 100 + number as u64), epoch: Instant::now(), conn: None };
    let mut periods = Vec::new();
    let mut turn = 0;
    while !stop.load(Ordering::Relaxed) {
        turn += 1;
        periods.extend(contender.hold(&format!("h{number}-{turn}"), stop));
    }
    periods
}

struct Contender<'a> {
    cluster: &'a dyn ClusterAccess,
    rng: HistoryRng,
    epoch: Instant,
    conn: Option<LineClient>,
}

impl Contender<'_> {
    fn now(&self) -> Time {
        Time::from_micros(u64::try_from(self.epoch.elapsed().as_micros()).expect("no run is as long"))
    }

    fn instant(&self, time: Time) -> Instant {
        self.epoch + Duration::from_micros(time.as_micros())
    }

    /// Acquires the lease, renews it for a random time, and usually releases it.
    fn hold(&mut self, holder: &str, stop: &AtomicBool) -> Option<HoldingPeriod> {
        let sent = self.now();
        let acquire = json!({"TASK": "LEASE", "ACTION": "ACQUIRE", "NAME": "short", "HOLDER": holder, "TTL_MS": 1000, "WAIT_MS": 1000});
        let answer = self.ask(&acquire, Duration::from_secs(2)).filter(|answer| answer["RESPONSE"] == "OK")?;
        let fence = answer["FENCE"].as_u64().expect("a FENCE");
        let mut held = HeldLease::new(sent, TERM);
        let from = Instant::now();
        let grant = |action: &str| json!({"TASK": "LEASE", "ACTION": action, "NAME": "short", "HOLDER": holder, "FENCE": fence});
        let leave = self.now() + self.rng.millis(0, 3000);
        let mut is_expired = false;
        while !is_expired && !held.is_lapsed(self.now()) && self.now() < leave && !stop.load(Ordering::Relaxed) {
            if self.now() < held.renew_at() {
                sleep(Duration::from_millis(20));
                continue;
            }
            let sent = self.now();
            let left = held.stop_at().since(sent).max(Duration::from_millis(1));
            let answer = self.ask(&grant("RENEW"), left);
            match answer {
                Some(answer) if answer["RESPONSE"] == "OK" => held.renewed(sent, TERM, self.now()),
                Some(answer) => is_expired = answer["ERROR"] == "OVER",
                None => {}
            }
        }
        // The holder relies on the lease until it is told that the lease has ended, releases it, or reaches its local
        // deadline.
        let until = self.instant(held.stop_at()).min(Instant::now());
        if self.rng.chance(70) {
            self.ask(&grant("RELEASE"), Duration::from_millis(500));
        }
        (from < until).then(|| HoldingPeriod { holder: holder.to_owned(), fence, from, until })
    }

    fn ask(&mut self, request: &Value, timeout: Duration) -> Option<Value> {
        if self.conn.is_none() {
            self.conn = self.cluster.open(self.rng.below(self.cluster.count())).ok();
        }
        let conn = self.conn.as_mut()?;
        let sent = conn.send(format!("{request}\n").as_bytes());
        let received = sent.map_or(LineRead::Closed, |()| conn.line_within(timeout));
        let answer = match received {
            LineRead::Text(text) => serde_json::from_str(&text).ok(),
            LineRead::Closed | LineRead::TimedOut => None,
        };
        // Drop the connection, so that a late answer is not mistaken for the answer to the next request.
        if answer.is_none() {
            self.conn = None;
        }
        answer
    }
}

/// Checks that no two periods overlap and that fencing tokens increase. Returns the number of periods.
pub(crate) fn check(mut periods: Vec<HoldingPeriod>) -> Result<usize, String> {
    periods.sort_by_key(|period| period.from);
    match periods.windows(2).find(|pair| pair[1].from < pair[0].until || pair[1].fence <= pair[0].fence) {
        Some(pair) => {
            let [one, other] = [&pair[0], &pair[1]];
            let names = (&one.holder, &other.holder);
            let fences = (one.fence, other.fence);
            let overlap = one.until.saturating_duration_since(other.from);
            Err(format!(
                "{names:?} with the fencing numbers {fences:?} believe for {overlap:?} that they hold one lease"
            ))
        }
        None => Ok(periods.len()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_holders_and_non_increasing_tokens_are_found() {
        let started = Instant::now();
        let period = |fence, from: u64, until: u64| HoldingPeriod {
            holder: "h".to_owned(),
            fence,
            from: started + Duration::from_millis(from),
            until: started + Duration::from_millis(until),
        };
        assert_eq!(check(vec![period(7, 10, 20), period(5, 0, 10)]), Ok(2));
        assert!(check(vec![period(7, 9, 20), period(5, 0, 10)]).is_err());
        assert!(check(vec![period(5, 10, 20), period(7, 0, 10)]).is_err());
    }
}
