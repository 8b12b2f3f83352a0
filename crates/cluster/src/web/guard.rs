//! The process between the cluster and one of its programs. It outlives a killed cluster just long enough to kill the
//! program with all its descendants, which the system does not do.
//!
//! A byte on standard input asks the program to end, and the end of the input kills it. Standard output carries both
//! outputs of the program. Standard error says how it ended.

use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use crossbeam_channel::{bounded, select};
use mutirao_command::exit;
use mutirao_command::interrupts::interrupts;
use mutirao_service::tree::{Stop, Tree};

use crate::child::how;

/// First argument of a guard. The program and its arguments follow.
pub(super) const WORD: &str = "__cluster-guard";

/// Runs a guard if these are the arguments of one, and returns its exit code.
pub fn guard(mut args: impl Iterator<Item = OsString>) -> Option<u8> {
    args.nth(1).filter(|first| first == WORD)?;
    let mut command = Command::new(args.next()?);
    command.args(args);
    let _ = write!(io::stderr(), "{}", run(command).unwrap_or_else(|error| error.to_string()));
    Some(exit::OK)
}

fn run(mut command: Command) -> io::Result<String> {
    // A service manager may signal every process, but the guard has to end after its program.
    let _ignored = interrupts(true)?;
    let (mut output, writer) = io::pipe()?;
    let tree = Tree::spawn(command.stdin(Stdio::null()).stdout(writer.try_clone()?).stderr(writer))?;
    // The command holds the pipe open.
    drop(command);
    writeln!(io::stdout(), "started as process {}", tree.id())?;
    let [(running, ended), (copying, copied), (ask, asked)] = [(); 3].map(|()| bounded(1));
    tree.when_ended(move || drop(running))?;
    thread::Builder::new().spawn(move || io::copy(&mut output, &mut io::stdout()).map(|_| drop(copying)))?;
    thread::Builder::new().spawn(move || while io::stdin().read_exact(&mut [0]).is_ok() && ask.send(()).is_ok() {})?;
    if select! { recv(asked) -> byte => byte.is_ok(), recv(ended) -> _ => false } {
        tree.signal(if cfg!(unix) { Stop::Gracefully } else { Stop::Kill });
        // A shell ends at once. Its children are done when they have closed their output too.
        for done in [&ended, &copied] {
            select! { recv(asked) -> _ => {}, recv(done) -> _ => {} }
        }
    }
    let status = tree.end();
    let _ = copied.recv_timeout(Duration::from_secs(1));
    Ok(how(status))
}
