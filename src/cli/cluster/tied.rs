//! Makes a node of a cluster end with the process that started it, even if that process is killed.
//!
//! Two mechanisms do this. Standard input is a pipe from the parent, and the node exits when the pipe closes. This
//! works on all systems. On Linux, the system also kills the node when its parent dies, even if the node is stopped at
//! that time.

use std::ffi::OsString;
use std::io;
use std::thread;

use crate::cli::exit;

/// First argument of a node in a cluster. The process id of the parent and the normal arguments follow.
pub(super) const WORD: &str = "__cluster-node";

/// Removes the internal arguments of a cluster node and ties this process to its parent. Other command lines are
/// returned unchanged. `Err` if the parent is already gone or the arguments are invalid.
pub(in crate::cli) fn arguments(args: impl Iterator<Item = OsString>) -> Result<Vec<OsString>, u8> {
    let mut args: Vec<OsString> = args.collect();
    if args.get(1).is_none_or(|first| first != WORD) {
        return Ok(args);
    }
    let starter = args.get(2).and_then(|number| number.to_str()?.parse::<i32>().ok());
    args.drain(1..args.len().min(3));
    let Some(starter) = starter else {
        return Err(exit::error(exit::USAGE, "this is an internal part of node cluster, not a command"));
    };
    if tie(starter) { Ok(args) } else { Err(exit::FAILURE) }
}

fn tie(starter: i32) -> bool {
    let watch = || {
        // Ignore any input, until the pipe closes or fails.
        let _: io::Result<u64> = io::copy(&mut io::stdin().lock(), &mut io::sink());
        std::process::exit(i32::from(exit::FAILURE));
    };
    let watches = thread::Builder::new().name("starter".to_owned()).spawn(watch).is_ok();
    #[cfg(unix)]
    return watches && crate::cli::elect::die_with(starter);
    #[cfg(not(unix))]
    return watches && starter != 0;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn arguments_of(words: &[&str]) -> Option<Vec<String>> {
        let plain = |word: OsString| word.into_string().unwrap();
        let args = arguments(words.iter().map(OsString::from));
        args.ok().map(|args| args.into_iter().map(plain).collect())
    }

    #[test]
    fn what_is_no_node_of_a_cluster_is_left_alone() {
        for words in [&["node"][..], &["node", "worker", "--port", "1"], &["node", "x", WORD, "1"], &[]] {
            assert_eq!(arguments_of(words).unwrap(), words);
        }
    }

    #[test]
    fn without_a_starter_nothing_is_run() {
        assert_eq!(arguments_of(&["node", WORD]), None);
        assert_eq!(arguments_of(&["node", WORD, "x", "worker"]), None);
    }
}
