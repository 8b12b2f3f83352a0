//! Runs an instance of a service under a guard, so that it outlives neither its lease nor its worker.

use std::io::{self, BufRead, BufReader, PipeReader, Read};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use crossbeam_channel::bounded;
use mutirao_agree::fleet::{GRACE, Launch, Limits, ProcessNews};
use mutirao_net::instances::{Guarded, Tell};
use mutirao_service::tree::{Lease, Rules, Tree};
use mutirao_wire::time::Time;

use super::{Exit, program};

/// Longer lines of output are split.
const LINE_BYTES: u64 = 2000;

struct Instance(Tree);

impl Guarded for Instance {
    fn extend(&mut self, limits: Limits) {
        self.0.extend(lease_of(limits));
    }

    fn stop(&mut self, kill_at: Time) {
        self.0.stop_by(kill_at);
    }

    fn wait(&self, time: Duration) {
        self.0.wait(time);
    }
}

fn lease_of(Limits { term_at, kill_at }: Limits) -> Lease {
    Lease { term_at, kill_at }
}

/// Starts an instance with this port, under a guard. Unless it fails, it reports the output and the end from other threads.
pub fn launch(launch: &Launch, port: u16, tell: Tell) -> io::Result<Box<dyn Guarded>> {
    let spec = &launch.spec;
    let (dir, first) = (Path::new(spec.dir.as_deref().unwrap_or("")), spec.command.first().map_or("", String::as_str));
    let mut command = Command::new(first);
    if spec.dir.is_some() {
        dir.read_dir().map_err(|error| io::Error::other(format!("{}: {error}", dir.display())))?;
        command.current_dir(dir);
    }
    if first.contains('/') || spec.env.pairs().all(|(name, _)| name != "PATH") {
        let path = if first.contains('/') { dir.join(first) } else { first.into() };
        program::check(path.as_os_str()).map_err(|(_, why)| io::Error::other(why))?;
    }
    command.args(spec.command.iter().skip(1));
    command.envs(spec.env.pairs()).envs(launch.variables.iter().cloned()).env("PORT", port.to_string());
    let (output, writer) = io::pipe()?;
    let streams = [None, Some(writer.try_clone()?.into()), Some(writer.into())];
    let rules = Rules { lease: Some(lease_of(launch.limits)), ..Rules::with_grace(GRACE) };
    let (tree, ending) = Tree::spawn(&command, streams, rules)?;
    let print = Arc::clone(&tell);
    let (reading, read) = bounded::<()>(0);
    thread::Builder::new().name("instance-output".to_owned()).spawn(move || {
        pass_output(output, &print);
        drop(reading);
    })?;
    thread::Builder::new().name("instance".to_owned()).spawn(move || {
        let how = match ending.wait().map(|end| end.status) {
            Ok(Some(status)) => Exit::of(status).to_string(),
            Ok(None) => "its guard process was killed".to_owned(),
            Err(error) => format!("it cannot be started: {error}"),
        };
        let _ = read.recv_timeout(Duration::from_secs(1));
        tell(ProcessNews::Ended(how));
    })?;
    Ok(Box::new(Instance(tree)))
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
