//! Runs an instance of a service under the guard of `node elect`, so that it outlives neither its lease nor its worker.

use std::fs::File;
use std::io::{self, BufRead, BufReader, PipeReader, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use crossbeam_channel::bounded;
use mutirao_agree::fleet::{Launch, Limits, ProcessNews};
use mutirao_net::instances::{Guarded, Tell};
use mutirao_service::tree::Tree;
use mutirao_wire::time::Time;

use super::guard::{self, Order, Report};
use super::{guard_process, program, runner};

/// Longer lines of output are split.
const LINE_BYTES: u64 = 2000;

/// The socket to a guard.
struct GuardSocket(UnixStream);

impl GuardSocket {
    fn order(&mut self, order: Order) {
        // A guard that gets no orders stops its command by itself.
        let _: io::Result<()> = self.0.write_all(&guard::line(&order));
    }
}

impl Guarded for GuardSocket {
    fn extend(&mut self, Limits { term_at, kill_at }: Limits) {
        self.order(Order::Good { term_at, kill_at });
    }

    fn stop(&mut self, kill_at: Time) {
        self.order(Order::Stop { kill_at });
    }
}

/// Starts an instance with this port, under a guard. Unless it fails, it reports the output and the end from other threads.
pub fn launch(launch: &Launch, port: u16, tell: Tell) -> io::Result<Box<dyn Guarded>> {
    let (spec, mut command) = (&launch.spec, program::myself()?);
    let (dir, first) = (Path::new(spec.dir.as_deref().unwrap_or("")), spec.command.first().map_or("", String::as_str));
    if spec.dir.is_some() {
        dir.read_dir().map_err(|error| io::Error::other(format!("{}: {error}", dir.display())))?;
        command.current_dir(dir);
    }
    if first.contains('/') || spec.env.pairs().all(|(name, _)| name != "PATH") {
        let path = if first.contains('/') { dir.join(first) } else { first.into() };
        program::check(path.as_os_str()).map_err(|(_, why)| io::Error::other(why))?;
    }
    let ((socket, theirs), (output, writer)) = (UnixStream::pair()?, io::pipe()?);
    // The event loop must not wait for a guard that hangs.
    socket.set_write_timeout(Some(Duration::from_millis(1)))?;
    command.args([guard_process::WORD, guard_process::OWN_GROUP]).args(&spec.command);
    command.envs(spec.env.pairs()).envs(launch.variables.iter().cloned()).env("PORT", port.to_string());
    command.stdin(Stdio::from(OwnedFd::from(theirs))).stdout(writer.try_clone()?).stderr(writer);
    let tree = Tree::spawn(&mut command)?;
    // It holds the other ends of the socket and the pipe, which would hide the end of the guard.
    drop(command);
    runner::send_input(&socket, File::open("/dev/null")?.as_fd())?;
    let (reports, print, (reading, read)) = (socket.try_clone()?, Arc::clone(&tell), bounded::<()>(0));
    thread::Builder::new().name("instance-output".to_owned()).spawn(move || {
        pass_output(output, &print);
        drop(reading);
    })?;
    thread::Builder::new().name("instance".to_owned()).spawn(move || {
        let how = await_end(reports);
        tree.end();
        let _ = read.recv_timeout(Duration::from_secs(1));
        tell(ProcessNews::Ended(how));
    })?;
    let mut guarded = GuardSocket(socket);
    guarded.extend(launch.limits);
    Ok(Box::new(guarded))
}

/// Returns how the command has ended.
fn await_end(socket: UnixStream) -> String {
    let mut lines = BufReader::new(socket).lines().map_while(Result::ok);
    let end = lines.find_map(|line| match guard::parse(&line)? {
        Report::Ended { exit, .. } => Some(exit.to_string()),
        Report::Failed(why) => Some(format!("it cannot be started: {why}")),
        Report::Foreign(who) => {
            log::warn!("processes of an instance run as another user and cannot be stopped: {who}");
            None
        }
    });
    end.unwrap_or_else(|| "its guard process was killed".to_owned())
}

/// Passes on the lines of a pipe until it is closed. Those that arrive together are passed together.
fn pass_output(output: PipeReader, tell: &Tell) {
    let (mut output, mut lines, mut line) = (BufReader::new(output), Vec::new(), Vec::new());
    while output.by_ref().take(LINE_BYTES).read_until(b'\n', &mut line).is_ok_and(|count| count > 0) {
        lines.push(String::from_utf8_lossy(&line).trim_end_matches(['\r', '\n']).to_owned());
        line.clear();
        if !output.buffer().contains(&b'\n') {
            tell(ProcessNews::Printed(std::mem::take(&mut lines)));
        }
    }
}
