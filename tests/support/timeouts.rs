//! The timeouts of nodes.
//!
//! On a busy machine, a living node may be silent for seconds. So the fixtures give their nodes a timeout that outlasts
//! every wait of a test, and only tests of expiry ask for a short one.

/// Seconds. Three times the `DEADLINE` of a wait.
pub(crate) const LONG: &str = "60";

/// For tests that wait for a timeout: peers come and go within a second. On a busy machine a living peer may go, too.
pub(crate) const QUICK: [&str; 4] = ["--interval", "0.2", "--timeout", "1"];

/// For tests that wait for a timeout, and in which no living node may go: the default of the program.
pub(crate) const EXPIRING: [&str; 2] = ["--timeout", "6"];

/// For tests that need no timeout: peers are seen soon, and none is given up while the test runs.
pub(crate) const PATIENT: [&str; 4] = ["--interval", "0.2", "--timeout", LONG];

/// For masters that start together and all stay: like [`PATIENT`], and a slow leader is not replaced.
pub(crate) const STEADY: [&str; 6] = ["--interval", "0.2", "--timeout", LONG, "--election", "10"];

/// These options of a node, with a long timeout unless they set one.
pub(crate) fn with_long_timeout<'a>(options: &[&'a str]) -> Vec<&'a str> {
    if options.contains(&"--timeout") { options.to_vec() } else { [options, &["--timeout", LONG]].concat() }
}
