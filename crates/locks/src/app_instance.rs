//! Runs an instance of an app under a guard, so that it outlives neither its lease nor its worker.

use std::path::{MAIN_SEPARATOR, Path};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;
use std::{env, io, thread};

use crossbeam_channel::bounded;
use mutirao_group::apps::{GRACE, Launch, Limits, ProcessNews};
use mutirao_process::tree::{self, End, Lease, Rules, Tree};
use mutirao_runtime::instances::{Guarded, Tell};
use mutirao_wire::cause::Cause;
use mutirao_wire::time::Time;

use crate::holder::output::pass_lines;
use crate::holder::{os, program};

/// Follows the news that a file is missing.
const HINT: &str = "; --input sends files to the workers";

/// An argument with one of these endings is taken for the script of an interpreter.
const SCRIPTS: [&str; 8] = [".py", ".js", ".mjs", ".sh", ".rb", ".pl", ".php", ".jar"];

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

    fn members(&self) -> Vec<i32> {
        self.0.members()
    }
}

fn lease_of(Limits { term_at, kill_at }: Limits) -> Lease {
    Lease { term_at, kill_at }
}

/// Starts an instance with this port, under a guard. `files` is the directory with its inputs. Unless it fails, it
/// reports the output and the end from other threads.
pub fn launch(launch: &Launch, port: u16, files: Option<&Path>, tell: Tell) -> io::Result<Box<dyn Guarded>> {
    let spec = &launch.spec;
    let first = spec.command.first().map_or("", String::as_str);
    let mut dir = files.map_or_else(|| env::current_dir().unwrap_or_default(), Path::to_owned);
    dir.extend(&spec.dir);
    let has_own_dir = spec.dir.is_some() || files.is_some();
    if has_own_dir {
        dir.read_dir().map_err(|error| io::Error::other(format!("--workdir {}: {error}{HINT}", dir.display())))?;
    }
    let is_path = |name: &str| name == "PATH" || cfg!(windows) && name.eq_ignore_ascii_case("PATH");
    let places = spec.env.pairs().find(|(name, _)| is_path(name)).map(|(_, places)| places.into());
    let places = places.or_else(|| env::var_os("PATH"));
    let program = program::check_in(first.as_ref(), &dir, places, HINT).map_err(|(_, why)| {
        // An input has to be repaired where it was sent from, and not in this copy.
        match files {
            Some(files) if dir.join(first).exists() => {
                io::Error::other(why.replace(&format!("{}{MAIN_SEPARATOR}", files.display()), ""))
            }
            _ => io::Error::other(why),
        }
    })?;
    let mut command = Command::new(program);
    if has_own_dir {
        command.current_dir(&dir).env("PWD", &dir).envs(files.map(|files| ("MUTIRAO_FILES", files)));
    }
    let is_script = |word: &&String| SCRIPTS.iter().any(|it| word.ends_with(it)) && !word.contains([' ', '=', ':']);
    let script = spec.command.iter().skip(1).find(is_script).map(|word| dir.join(word)).filter(|path| !path.exists());
    let missing = script.map(|path| format!("; its worker has no file {}{HINT}", path.display())).unwrap_or_default();
    command.args(spec.command.iter().skip(1));
    // Python holds back what it prints to a pipe. The variables of the worker and of the app go before this one.
    command.env("PYTHONUNBUFFERED", env::var_os("PYTHONUNBUFFERED").unwrap_or("1".into()));
    command.envs(spec.env.pairs()).envs(launch.variables.iter().cloned()).env("PORT", port.to_string());
    command.envs(launch.allotment.iter().flat_map(|allotment| mutirao_service::allotment_variables(Some(allotment))));
    let (output, writer) = tree::pipe()?;
    let streams = [None, Some(writer.try_clone()?.into()), Some(writer.into())];
    let lease = (launch.limits != Limits::NONE).then(|| lease_of(launch.limits));
    let memory = spec.needs.memory();
    let rules = Rules {
        lease,
        is_measured: memory.is_some(),
        is_detached: true,
        memory,
        ..Rules::with_grace(spec.stop_within.unwrap_or(GRACE))
    };
    let output = os::Pipe::new(output)?;
    let (tree, mut ending) = Tree::spawn(&command, streams, rules)?;
    let print = Arc::clone(&tell);
    let (reading, read) = bounded::<()>(0);
    thread::Builder::new().name("instance-output".to_owned()).spawn(move || {
        pass_lines(output, |lines| print(ProcessNews::Printed(lines)));
        drop(reading);
    })?;
    thread::Builder::new().name("instance".to_owned()).spawn(move || {
        ending.wait_for_first();
        tell(ProcessNews::Ending);
        let (cause, how) = match ending.wait() {
            Ok(end) => explain(&end, &missing),
            Err(error) => (Cause::CannotStart, format!("it cannot be started: {error}")),
        };
        let _ = read.recv_timeout(Duration::from_secs(1));
        tell(ProcessNews::Ended(cause, how));
    })?;
    Ok(Box::new(Instance(tree)))
}

/// Says how an instance has ended. `missing` tells of a script that its arguments name and that does not exist.
fn explain(end: &End, missing: &str) -> (Cause, String) {
    if let Some(used) = end.excess {
        return (
            Cause::OutOfMemory,
            format!("killed at {} MiB of memory, which is more than its --memory", used >> 20),
        );
    }
    if cfg!(windows) && end.stopped {
        // Windows gives the exit code 0 to the processes that it ends.
        return (Cause::Other, "killed".to_owned());
    }
    let Some(status) = end.status else { return (Cause::Other, "its guard process was killed".to_owned()) };
    let exit = os::exit_of(status);
    match end.left_behind.first() {
        Some(process) if status.success() => {
            let rule = "an app must stay in the foreground";
            (Cause::Detached, format!("it went to the background, but {rule}; process {process} was stopped"))
        }
        _ if status.success() || end.stopped || missing.is_empty() => (Cause::Other, exit.to_string()),
        _ => (Cause::NoScript, format!("{exit}{missing}")),
    }
}
