//! Runs `sbatch`, `squeue` and `scancel`, each with a timeout. Errors quote Slurm's output.
//!
//! All our allocations share a unique job name, so Slurm can list and cancel them even if we never received their ids.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::PathBuf;
use std::process::{Command, ExitStatus};
use std::thread;
use std::time::{Duration, Instant};

use crate::options::{SbatchOptions, parse_time_limit};
use crate::planner::{AllocationId, AllocationPhase, SqueueRow};

const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Why a Slurm command failed. Only `NotInstalled` guarantees that the command had no effect.
#[derive(Debug, thiserror::Error)]
pub enum SlurmError {
    #[error("sbatch printed no job id: {0}")]
    NoJobId(String),
    #[error("{name} failed ({status}): {output}")]
    Failed { name: String, status: ExitStatus, output: String },
    #[error("{name} is not on the PATH")]
    NotInstalled { name: String },
    #[error("{name}: {error}")]
    Io { name: String, error: io::Error },
}

/// A handle for running commands against one Slurm cluster.
pub struct Slurm {
    /// The job name of our allocations.
    pub name: String,
    /// The directory that receives each allocation's output, as `ID.out`. It must exist.
    pub dir: PathBuf,
    /// The complete environment of the commands. Slurm stores the environment of `sbatch`.
    pub variables: BTreeMap<String, String>,
}

impl Slurm {
    /// Checks with `sbatch --test-only` that Slurm accepts these options.
    pub fn validate(&self, options: &SbatchOptions) -> Result<(), SlurmError> {
        self.run(self.sbatch(options, "true").arg("--test-only")).map(drop)
    }

    /// Requests an allocation that runs a shell command line. The allocation may exist even if this fails.
    pub fn submit(&self, options: &SbatchOptions, line: &str) -> Result<AllocationId, SlurmError> {
        let output = self.run(&mut self.sbatch(options, line))?;
        parse_submitted_id(&output).ok_or_else(|| SlurmError::NoJobId(last_lines(&output)))
    }

    fn sbatch(&self, options: &SbatchOptions, line: &str) -> Command {
        let mut command = Command::new("sbatch");
        command.args(["--parsable", "--nodes=1", "--no-requeue", "--output=%j.out", "--error=%j.out"]);
        command.arg(format!("--job-name={}", self.name)).arg(format!("--wrap={line}")).args(&options.0);
        command
    }

    /// Lists our allocations that have not ended yet.
    pub fn list(&self) -> Result<Vec<SqueueRow>, SlurmError> {
        let args = ["--noheader", "--me", "--all", "--format=%i|%T|%l|%r", &format!("--name={}", self.name)];
        Ok(self.run(Command::new("squeue").args(args))?.lines().filter_map(parse_squeue_row).collect())
    }

    /// Cancels our allocations that match the `scancel` arguments in `selection`, or all of them if it is empty.
    pub fn cancel(&self, selection: &[&str]) -> Result<(), SlurmError> {
        self.run(Command::new("scancel").arg(format!("--name={}", self.name)).args(selection)).map(drop)
    }

    fn run(&self, command: &mut Command) -> Result<String, SlurmError> {
        let name = command.get_program().to_string_lossy().into_owned();
        match self.capture_output(command) {
            Ok((status, output, _)) if status.success() => Ok(output),
            Ok((status, output, errors)) => {
                Err(SlurmError::Failed { name, status, output: last_lines(&(output + &errors)) })
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(SlurmError::NotInstalled { name }),
            Err(error) => Err(SlurmError::Io { name, error }),
        }
    }

    fn capture_output(&self, command: &mut Command) -> io::Result<(ExitStatus, String, String)> {
        // The child inherits this lock. If this process is killed while `sbatch` is running, its restarted successor
        // waits for that `sbatch` to finish.
        let lock = File::options().create(true).read(true).append(true).open(self.dir.join("commands.lock"))?;
        poll_until_timeout(|| lock.try_lock().ok());
        // Use files, because pipes could fill up or be kept open by a child of the command.
        let mut output = tempfile::tempfile()?;
        let mut errors = tempfile::tempfile()?;
        command.env_clear().envs(self.variables.iter()).current_dir(&self.dir);
        let mut child =
            command.stdin(lock.try_clone()?).stdout(output.try_clone()?).stderr(errors.try_clone()?).spawn()?;
        let Some(status) = poll_until_timeout(|| child.try_wait().transpose()) else {
            child.kill()?;
            child.wait()?;
            return Err(io::Error::other(format!("no answer within {} s", TIMEOUT.as_secs())));
        };
        lock.unlock()?;
        Ok((status?, read_tail(&mut output)?, read_tail(&mut errors)?))
    }
}

fn poll_until_timeout<T>(mut attempt: impl FnMut() -> Option<T>) -> Option<T> {
    let started = Instant::now();
    loop {
        match attempt() {
            None if started.elapsed() < TIMEOUT => thread::sleep(POLL_INTERVAL),
            outcome => return outcome,
        }
    }
}

/// Reads the last MiB of a file.
pub fn read_tail(file: &mut File) -> io::Result<String> {
    let mut bytes = Vec::new();
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(1 << 20)))?;
    file.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Joins the last three non-empty lines of `text` into one line.
pub fn last_lines(text: &str) -> String {
    let lines = Vec::from_iter(text.lines().map(str::trim).filter(|line| !line.is_empty()));
    Vec::from_iter(lines[lines.len().saturating_sub(3)..].iter().map(|line| mutirao_primitives::text::quote(line, 400)))
        .join(" / ")
}

/// Extracts `ID` or `ID;CLUSTER` from the output of `sbatch`. A site's wrapper script may add banners or ignore
/// `--parsable`.
fn parse_submitted_id(output: &str) -> Option<AllocationId> {
    let id_in = |line: &str| line.trim().trim_start_matches("Submitted batch job ").split(';').next()?.parse().ok();
    output.lines().rev().find_map(id_in)
}

fn parse_squeue_row(line: &str) -> Option<SqueueRow> {
    let mut fields = line.trim().splitn(4, '|');
    let id = fields.next()?.parse().ok()?;
    let phase = match fields.next()? {
        "RUNNING" => AllocationPhase::Starting,
        "COMPLETING" => AllocationPhase::Ending,
        _ => AllocationPhase::Waiting,
    };
    Some(SqueueRow { id, phase, time: parse_time_limit(fields.next()?), reason: fields.next()?.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn banners_are_not_taken_for_allocations() {
        for output in ["17\n", "Welcome\n17;north\n300 hours are left\n", "Submitted batch job 17"] {
            assert_eq!(parse_submitted_id(output), Some(17), "{output}");
        }
        let rows =
            Vec::from_iter("CLUSTER: north\n2027\n17|PENDING|2:00|Priority".lines().filter_map(parse_squeue_row));
        let time = Some(Duration::from_secs(120));
        assert_eq!(rows, [SqueueRow { id: 17, phase: AllocationPhase::Waiting, time, reason: "Priority".to_owned() }]);
    }
}
