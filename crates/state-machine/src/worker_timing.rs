//! Timeouts between a master and its native workers.
//!
//! They guarantee that **a network failure shorter than the master's timeout never starts a job twice.** Proof: let the
//! failure last from `C` to `H`, with `H < C + timeout`, and let every one-way delay be at most half of [`ROUND_TRIP`].
//!
//! 1. A worker sends something on its connection at least every [`pace`]. So its last message before the failure
//!    reached the master at `C - pace - ROUND_TRIP / 2` or later: the next one was sent within the pace, and was still
//!    on its way at `C`.
//! 2. A worker that gets no answer for [`ANSWER`] closes the connection and dials. Each attempt takes at most [`DIAL`],
//!    and the next one follows within [`AGAIN`]. So the worker never waits for the slow retransmissions of TCP:
//!    - it gives up a broken connection at `C + pace + ANSWER`, or at `H + ANSWER` if it sent something just before `H`;
//!    - its last failing attempt to dial ends at `H + DIAL`, and the next one starts at `H + DIAL + AGAIN`.
//! 3. From then on, the first message needs three one-way delays: SYN, its answer, ALIVE. So it arrives before
//!    `H + max(ANSWER, DIAL + AGAIN) + ROUND_TRIP * 3 / 2`, or before `C + pace + ANSWER + ROUND_TRIP * 3 / 2`.
//! 4. Both times are within [`lost_after`] of the last message, that is `timeout + pace + RESUME`, if
//!    `RESUME >= max(ANSWER, DIAL + AGAIN) + ROUND_TRIP * 2`. The second one also needs a pace that is less than the timeout,
//!    or so short that [`RESUME`] covers it.
//!
//! With longer delays, [`ANSWER`] and [`DIAL`] take longer, and the guarantee holds only for correspondingly shorter
//! failures.

use std::time::Duration;

use mutirao_wire::time::micros;

/// The time that a worker may need to reconnect after a network failure. The master adds it to its timeout and the
/// worker's pace.
pub(crate) const RESUME: Duration = Duration::from_secs(2);

/// How long a worker waits for an answer before it considers the connection broken.
pub const ANSWER: Duration = Duration::from_secs(1);

/// Time limit for one attempt of a worker to reconnect to its master.
pub const DIAL: Duration = Duration::from_secs(1);

/// Pause between two attempts. If the master refuses at once, the network works, and the pause doubles up to [`DIAL`].
pub const AGAIN: Duration = Duration::from_millis(250);

/// The longest round-trip time for which the guarantee holds exactly.
const ROUND_TRIP: Duration = Duration::from_millis(250);

const _: () = assert!(RESUME.as_millis() >= DIAL.as_millis() + AGAIN.as_millis() + ROUND_TRIP.as_millis() * 2);
const _: () = assert!(RESUME.as_millis() >= ANSWER.as_millis() + ROUND_TRIP.as_millis() * 2);

/// The longest pace, for long timeouts.
const PACE_MOST: Duration = Duration::from_secs(2);

/// The shortest pace, for short timeouts.
const PACE_LEAST: Duration = Duration::from_millis(50);

/// The longest pause between two messages of a native worker. It depends only on the master's timeout, which the
/// welcome contains, so both ends know it.
pub fn pace(timeout: Duration) -> Duration {
    (timeout / 3).clamp(PACE_LEAST, PACE_MOST)
}

/// The shortest pause between two messages of a worker with a lease, for short leases. The answers to these messages
/// renew the lease.
const LEASE_LEAST: Duration = Duration::from_millis(200);

/// The pause before the next message of a native worker: the [`pace`], or a third of the remaining lease if that is
/// shorter, so that a renewal arrives in time. `rest` is the remaining time of the lease, if there is one.
pub fn refresh_within(timeout: Duration, rest: Option<Duration>) -> Duration {
    let third = rest.map_or(Duration::MAX, |rest| (rest / 3).max(LEASE_LEAST));
    pace(timeout).min(third)
}

/// Silence after which a native worker is TIMEOUT and its jobs are queued again. 10 s with the default timeout of 6 s.
/// Rounded to microseconds like [`mutirao_wire::time::Time`], so that a deadline is over when it is due.
pub fn lost_after(timeout: Duration) -> Duration {
    Duration::from_micros(micros(timeout + pace(timeout) + RESUME))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_worker_on_a_lease_asks_three_times_while_it_lasts_and_never_less_often_than_its_pace() {
        let ms = Duration::from_millis;
        assert_eq!(refresh_within(ms(6000), None), ms(2000));
        for (rest, within) in
            [(30_000, 2000), (6000, 2000), (3000, 1000), (1000, 333), (600, 200), (100, 200), (0, 200)]
        {
            assert_eq!(refresh_within(ms(6000), Some(ms(rest))).as_millis(), within, "{rest} ms are left");
        }
        assert_eq!(refresh_within(ms(300), Some(ms(1000))), ms(100), "the pace for the timeout is shorter");
    }

    #[test]
    fn a_worker_whose_link_dies_without_a_sign_resumes_in_time_at_any_timeout() {
        for ms in [11_u64, 100, 149, 150, 1000, 6000, 60_000, 86_400_000] {
            let timeout = Duration::from_millis(ms);
            let last = ROUND_TRIP / 2 + pace(timeout);
            let silent = last + pace(timeout) + ANSWER + ROUND_TRIP * 3 / 2;
            assert!(silent <= lost_after(timeout), "timeout {timeout:?}: {silent:?}");
            let cut = last + timeout + ANSWER.max(DIAL + AGAIN) + ROUND_TRIP * 3 / 2;
            assert!(cut <= lost_after(timeout), "timeout {timeout:?}: {cut:?}");
            assert_eq!(
                lost_after(timeout).subsec_nanos() % 1000,
                0,
                "otherwise the farm would wait for a time that has passed"
            );
        }
        assert_eq!(lost_after(Duration::from_secs(6)), Duration::from_secs(10));
    }
}
