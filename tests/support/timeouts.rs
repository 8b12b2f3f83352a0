//! Heartbeat interval and timeout options for the nodes in tests.
//!
//! On a busy machine, a healthy node can be unresponsive for seconds. Fixtures therefore use a timeout longer than any
//! wait in a test, and only tests of timeouts use a short one.

/// A long timeout in seconds: three times the `DEADLINE` of a wait.
pub(crate) const LONG: &str = "60";

/// Options for tests that wait for a timeout: peers appear and time out within a second. On a busy machine a live peer
/// may time out too.
pub(crate) const QUICK: [&str; 4] = ["--interval", "0.2", "--timeout", "1"];

/// Options for tests that wait for a timeout, but in which no live node may time out. This is the program's default.
pub(crate) const EXPIRING: [&str; 2] = ["--timeout", "6"];

/// Options for tests that need no timeout: peers are seen quickly, and none times out while the test runs.
pub(crate) const NO_TIMEOUTS: [&str; 4] = ["--interval", "0.2", "--timeout", LONG];

/// Like [`NO_TIMEOUTS`], plus a long election timeout so that a slow leader is not replaced. For masters that start
/// together and keep running.
pub(crate) const STEADY: [&str; 6] = ["--interval", "0.2", "--timeout", LONG, "--election", "10"];

/// Returns the given node options, plus a long timeout unless they already set one.
pub(crate) fn with_long_timeout<'a>(options: &[&'a str]) -> Vec<&'a str> {
    if options.contains(&"--timeout") { options.to_vec() } else { [options, &["--timeout", LONG]].concat() }
}
