//! Timeouts between a master and its native workers.
//!
//! These timeouts guarantee that **a network failure shorter than the master's timeout never starts a job twice.**
//! Proof: let the failure last from `C` to `H`, with `H < C + timeout`, and let every one-way delay be at most half of
//! [`ROUND_TRIP`].
//!
//! 1. A worker sends something on its connection at least once per [`keepalive_interval`], written `I` below. So its
//!    last message before the failure reached the master at `C - I - ROUND_TRIP / 2` or later: the next one was sent
//!    within `I`, and was still in flight at `C`.
//! 2. A worker that gets no answer for [`ANSWER_TIMEOUT`] closes the connection and reconnects. Each try takes at most
//!    [`CONNECT_TIMEOUT`], and the next one follows within [`RECONNECT_BACKOFF`]. So the worker never waits for TCP's
//!    slow retransmissions:
//!    - it gives up a broken connection at `C + I + ANSWER_TIMEOUT`, or at `H + ANSWER_TIMEOUT` if it sent something
//!      just before `H`;
//!    - its last failing try ends at `H + CONNECT_TIMEOUT`, and the next one starts at
//!      `H + CONNECT_TIMEOUT + RECONNECT_BACKOFF`.
//! 3. From then on, the first message needs three one-way delays: SYN, its answer, ALIVE. So it arrives before `H +
//!    max(ANSWER_TIMEOUT, CONNECT_TIMEOUT + RECONNECT_BACKOFF) + ROUND_TRIP * 3 / 2`, or before `C + I +
//!    ANSWER_TIMEOUT + ROUND_TRIP * 3 / 2`.
//! 4. Both times are within [`lost_after`] of the last message, that is `timeout + I + RESUME_MARGIN`, if
//!    `RESUME_MARGIN >= max(ANSWER_TIMEOUT, CONNECT_TIMEOUT + RECONNECT_BACKOFF) + ROUND_TRIP *
//!    2`. The second one also requires `I` to be less than the timeout, or so short that [`RESUME_MARGIN`] covers it.
//!
//! With longer delays, [`ANSWER_TIMEOUT`] and [`CONNECT_TIMEOUT`] take longer, and the guarantee holds only for
//! correspondingly shorter failures.

use std::time::Duration;

use mutirao_wire::time::micros;

/// The time that a worker may need to reconnect after a network failure. The master adds it to its timeout and the
/// worker's keepalive interval.
pub(crate) const RESUME_MARGIN: Duration = Duration::from_secs(2);

/// How long a worker waits for an answer before it considers the connection broken.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout for each of a worker's attempts to reconnect to its master.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The delay between two tries to reconnect. If the master refuses immediately, the network is working, and the delay
/// doubles up to [`CONNECT_TIMEOUT`].
pub const RECONNECT_BACKOFF: Duration = Duration::from_millis(250);

/// The longest round-trip time for which the guarantee holds exactly.
const ROUND_TRIP: Duration = Duration::from_millis(250);

const _: () = assert!(
    RESUME_MARGIN.as_millis()
        >= CONNECT_TIMEOUT.as_millis() + RECONNECT_BACKOFF.as_millis() + ROUND_TRIP.as_millis() * 2
);
const _: () = assert!(RESUME_MARGIN.as_millis() >= ANSWER_TIMEOUT.as_millis() + ROUND_TRIP.as_millis() * 2);

/// The upper limit of the keepalive interval, reached with long timeouts.
const MAX_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);

/// The lower limit of the keepalive interval, reached with short timeouts.
const MIN_KEEPALIVE_INTERVAL: Duration = Duration::from_millis(50);

/// The maximum interval between two messages from a native worker. It depends only on the master's timeout, which is
/// sent in the welcome message, so both ends know it.
pub fn keepalive_interval(timeout: Duration) -> Duration {
    (timeout / 3).clamp(MIN_KEEPALIVE_INTERVAL, MAX_KEEPALIVE_INTERVAL)
}

/// The minimum interval between two messages from a lent worker whose lease is about to expire. The master's answers to
/// these messages renew the lease.
const MIN_RENEWAL_INTERVAL: Duration = Duration::from_millis(200);

/// The delay before a native worker's next message: the [`keepalive_interval`], or a third of the remaining lease if
/// that is shorter, so that a renewal arrives in time. `lease_left` is `None` without a lease.
pub fn next_keepalive_delay(timeout: Duration, lease_left: Option<Duration>) -> Duration {
    let third = lease_left.map_or(Duration::MAX, |lease_left| (lease_left / 3).max(MIN_RENEWAL_INTERVAL));
    keepalive_interval(timeout).min(third)
}

/// The time without a message after which a native worker is TIMEOUT and its jobs are requeued: 10 s with the default
/// timeout of 6 s. Rounded to microseconds like [`mutirao_wire::time::Time`], so that the deadline has really passed
/// when its timer fires.
pub fn lost_after(timeout: Duration) -> Duration {
    Duration::from_micros(micros(timeout + keepalive_interval(timeout) + RESUME_MARGIN))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leased_worker_renews_three_times_per_lease_and_at_least_every_keepalive() {
        let ms = Duration::from_millis;
        assert_eq!(next_keepalive_delay(ms(6000), None), ms(2000));
        for (lease_left, within) in
            [(30_000, 2000), (6000, 2000), (3000, 1000), (1000, 333), (600, 200), (100, 200), (0, 200)]
        {
            assert_eq!(
                next_keepalive_delay(ms(6000), Some(ms(lease_left))).as_millis(),
                within,
                "{lease_left} ms are left"
            );
        }
        assert_eq!(next_keepalive_delay(ms(300), Some(ms(1000))), ms(100), "the pace for the timeout is shorter");
    }

    #[test]
    fn a_worker_whose_link_dies_silently_resumes_in_time_at_any_timeout() {
        for ms in [11_u64, 100, 149, 150, 1000, 6000, 60_000, 86_400_000] {
            let timeout = Duration::from_millis(ms);
            let last = ROUND_TRIP / 2 + keepalive_interval(timeout);
            let silent = last + keepalive_interval(timeout) + ANSWER_TIMEOUT + ROUND_TRIP * 3 / 2;
            assert!(silent <= lost_after(timeout), "timeout {timeout:?}: {silent:?}");
            let cut = last + timeout + ANSWER_TIMEOUT.max(CONNECT_TIMEOUT + RECONNECT_BACKOFF) + ROUND_TRIP * 3 / 2;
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
