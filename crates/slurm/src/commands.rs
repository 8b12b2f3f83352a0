//! Calls `sbatch`, `squeue` and `scancel`, each with a time limit. Errors are in Slurm's words.
//!
//! All our allocations have one job name, which nothing else has. So Slurm can list and cancel them even if their ids
//! were never heard.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::PathBuf;
use std::process::{Command, ExitStatus};
use std::thread;
use std::time::{Duration, Instant};

use mutirao_sorted::SortedMap;

use crate::options::{Options, time_limit};
use crate::planner::{Id, Listed, Phase};

const TIME_LIMIT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(20);

/// The way to one cluster.
pub struct Slurm {
    /// The job name of our allocations.
    pub name: String,
    /// Gets the output of each allocation, as `ID.out`. It must exist.
    pub dir: PathBuf,
    /// All variables of the commands. Slurm stores those of `sbatch`.
    pub variables: SortedMap<String, String>,
}

impl Slurm {
    /// Fails if Slurm would refuse these options.
    pub fn test(&self, options: &Options) -> Result<(), String> {
        self.run(self.sbatch(options, "true").arg("--test-only")).map(drop)
    }

    /// Asks for an allocation that runs a line of the shell. After an error it may exist nevertheless.
    pub fn submit(&self, options: &Options, line: &str) -> Result<Id, String> {
        let said = self.run(&mut self.sbatch(options, line))?;
        submitted_id(&said).ok_or_else(|| format!("sbatch has printed no job id: {}", last_words(&said)))
    }

    fn sbatch(&self, options: &Options, line: &str) -> Command {
        let mut command = Command::new("sbatch");
        command.args(["--parsable", "--nodes=1", "--no-requeue", "--output=%j.out", "--error=%j.out"]);
        command.arg(format!("--job-name={}", self.name)).arg(format!("--wrap={line}")).args(&options.0);
        command
    }

    /// Our allocations that have not ended.
    pub fn list(&self) -> Result<Vec<Listed>, String> {
        let words = ["--noheader", "--me", "--all", "--format=%i|%T|%l|%r", &format!("--name={}", self.name)];
        Ok(self.run(Command::new("squeue").args(words))?.lines().filter_map(listed).collect())
    }

    /// Cancels those of our allocations that these arguments of `scancel` select. Without any, it cancels all.
    pub fn cancel(&self, selection: &[&str]) -> Result<(), String> {
        self.run(Command::new("scancel").arg(format!("--name={}", self.name)).args(selection)).map(drop)
    }

    fn run(&self, command: &mut Command) -> Result<String, String> {
        let name = command.get_program().to_string_lossy().into_owned();
        match self.output_of(command) {
            Ok((status, output, _)) if status.success() => Ok(output),
            Ok((status, output, errors)) => {
                Err(format!("{name} has failed ({status}): {}", last_words(&(output + &errors))))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(format!("{name} is not on the PATH")),
            Err(error) => Err(format!("{name}: {error}")),
        }
    }

    fn output_of(&self, command: &mut Command) -> io::Result<(ExitStatus, String, String)> {
        // The command inherits this lock. If we are killed, our successor thus waits for an `sbatch` that goes on.
        let turn = File::options().create(true).read(true).append(true).open(self.dir.join("commands.lock"))?;
        within_limit(|| turn.try_lock().ok());
        // Pipes could fill up, or be kept open by a child of the command.
        let mut output = tempfile::tempfile()?;
        let mut errors = tempfile::tempfile()?;
        command.env_clear().envs(self.variables.iter()).current_dir(&self.dir);
        let mut child =
            command.stdin(turn.try_clone()?).stdout(output.try_clone()?).stderr(errors.try_clone()?).spawn()?;
        let Some(status) = within_limit(|| child.try_wait().transpose()) else {
            child.kill()?;
            child.wait()?;
            return Err(io::Error::other(format!("no answer within {} s", TIME_LIMIT.as_secs())));
        };
        turn.unlock()?;
        Ok((status?, end_of(&mut output)?, end_of(&mut errors)?))
    }
}

fn within_limit<T>(mut attempt: impl FnMut() -> Option<T>) -> Option<T> {
    let began = Instant::now();
    loop {
        match attempt() {
            None if began.elapsed() < TIME_LIMIT => thread::sleep(POLL),
            outcome => return outcome,
        }
    }
}

/// The last MiB of a file.
pub fn end_of(file: &mut File) -> io::Result<String> {
    let mut bytes = Vec::new();
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(1 << 20)))?;
    file.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// The last few lines of a text, in one line.
pub fn last_words(text: &str) -> String {
    let lines = Vec::from_iter(text.lines().map(str::trim).filter(|line| !line.is_empty()));
    Vec::from_iter(lines[lines.len().saturating_sub(3)..].iter().map(|line| mutirao_wire::quote(line, 400))).join(" / ")
}

/// Finds `ID` or `ID;CLUSTER` among the banners of a site, whose wrapper may also ignore `--parsable`.
fn submitted_id(output: &str) -> Option<Id> {
    let id_in = |line: &str| line.trim().trim_start_matches("Submitted batch job ").split(';').next()?.parse().ok();
    output.lines().rev().find_map(id_in)
}

fn listed(line: &str) -> Option<Listed> {
    let mut fields = line.trim().splitn(4, '|');
    let id = fields.next()?.parse().ok()?;
    let phase = match fields.next()? {
        "RUNNING" => Phase::Starting,
        "COMPLETING" => Phase::Ending,
        _ => Phase::Waiting,
    };
    Some(Listed { id, phase, time: time_limit(fields.next()?), reason: fields.next()?.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn banners_are_not_taken_for_allocations() {
        for output in ["17\n", "Welcome\n17;north\n300 hours are left\n", "Submitted batch job 17"] {
            assert_eq!(submitted_id(output), Some(17), "{output}");
        }
        let rows = Vec::from_iter("CLUSTER: north\n2027\n17|PENDING|2:00|Priority".lines().filter_map(listed));
        let time = Some(Duration::from_secs(120));
        assert_eq!(rows, [Listed { id: 17, phase: Phase::Waiting, time, reason: "Priority".to_owned() }]);
    }
}
