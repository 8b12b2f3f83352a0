//! What Slurm has given to this process, and what its jobs may see of that.

use std::process::{Command, Stdio};
use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime};
use std::{env, thread};

use mutirao_wire::terminal::is_listed;

use crate::allotment::DEVICES;

/// The variables that Slurm sets for a worker, including those that tell MPI launchers to use `srun`.
const OF_SLURM: [&str; 9] = [
    "SLURM_",
    "SRUN_",
    "PMI_",
    "PMIX_",
    "HYDRA_BOOTSTRAP",
    "HYDRA_LAUNCHER_EXTRA_ARGS",
    "I_MPI_HYDRA_BOOTSTRAP",
    "OMPI_MCA_plm_slurm",
    "PRTE_MCA_plm_slurm",
];

/// Those that are true of every job too, without `SLURM_`. Any other may describe the size or the rank of the worker.
const KEPT: &str = "CONF CONF_SERVER CLUSTER_NAME CLUSTERS WORKING_CLUSTER STEPMGR JOB_ID JOBID JOB_NAME JOB_ACCOUNT JOB_QOS \
    JOB_PARTITION JOB_RESERVATION JOB_LICENSES JOB_USER JOB_UID JOB_GID JOB_START_TIME JOB_END_TIME SUBMIT_HOST TMPDIR \
    SCRATCH MPI_TYPE NETWORK PRIO_PROCESS TOPOLOGY_ADDR TOPOLOGY_ADDR_PATTERN";

const ANSWER_WITHIN: Duration = Duration::from_secs(10);

/// The share of one task on its node.
#[derive(Debug, PartialEq)]
pub struct Allocation {
    /// The job, as `squeue` takes it.
    job: String,
    /// At least 1.
    pub cores: u32,
    /// In bytes.
    pub memory: u64,
    /// As CUDA calls them.
    pub gpus: Vec<String>,
}

impl Allocation {
    /// The variable that has the end according to `--sbatch`, in seconds since 1970. It counts if Slurm does not answer.
    pub const REQUESTED_END: &str = "MUTIRAO_ALLOCATION_END";

    /// That of this process. `None` outside of Slurm, also in the shell of `salloc` on a login node.
    pub fn current() -> Option<&'static Allocation> {
        static CURRENT: LazyLock<Option<Allocation>> =
            LazyLock::new(|| Allocation::read(&|name| env::var(name).ok(), crate::usable_memory));
        CURRENT.as_ref()
    }

    fn read(variable: &dyn Fn(&str) -> Option<String>, all_memory: fn() -> u64) -> Option<Allocation> {
        let id = variable("SLURM_JOB_ID")?;
        variable("SLURMD_NODENAME").or(variable("SLURM_CPUS_ON_NODE"))?;
        if variable("MUTIRAO_IGNORE_SLURM").is_some() {
            return None;
        }
        let number = |name: &str| variable(name)?.parse::<u32>().ok().filter(|number| *number > 0);
        let of_node = |name: &str| nth_count(&variable(name)?, number("SLURM_NODEID").unwrap_or(0));
        // A batch script has the whole node, whereas the tasks of `srun` share it.
        let tasks = of_node("SLURM_STEP_TASKS_PER_NODE").unwrap_or(1).max(1);
        let share = number("SLURM_CPUS_ON_NODE").or(of_node("SLURM_JOB_CPUS_PER_NODE")).map(|cores| cores / tasks);
        let per_task = number("SLURM_CPUS_PER_TASK");
        let cores = if tasks > 1 { per_task.or(share) } else { share.or(per_task) }.unwrap_or(1).max(1);

        let listed = |name: &str| variable(name).map(|list| crate::allotment::devices_in(&list));
        let given = listed("SLURM_STEP_GPUS").or(listed("SLURM_JOB_GPUS")).unwrap_or_default();
        let on_node = number("SLURM_GPUS_ON_NODE").map_or(given.len(), |count| count as usize);
        let mut gpus = listed(DEVICES).unwrap_or(given);
        // The variable may have come along from the login node.
        gpus.truncate(on_node);
        if gpus.len() == on_node && variable("SLURM_GPUS_PER_TASK").is_none() && tasks > 1 {
            let rank = number("SLURM_LOCALID").unwrap_or(0);
            gpus = gpus.into_iter().skip(rank as usize).step_by(tasks as usize).collect();
        }

        let bytes = |name: &str| number(name).map(|mebibytes| u64::from(mebibytes) << 20);
        let for_each = |name: &str, count: u64| Some(bytes(name)?.saturating_mul(count)).filter(|sum| *sum > 0);
        let memory = for_each("SLURM_MEM_PER_GPU", gpus.len() as u64)
            .or(for_each("SLURM_MEM_PER_CPU", cores.into()))
            .unwrap_or_else(|| bytes("SLURM_MEM_PER_NODE").unwrap_or_else(all_memory) / u64::from(tasks));
        // The last task of an array has the id of the whole array.
        let task = variable("SLURM_ARRAY_JOB_ID").zip(variable("SLURM_ARRAY_TASK_ID"));
        Some(Allocation { job: task.map_or(id, |(array, task)| format!("{array}_{task}")), cores, memory, gpus })
    }

    /// When it ends. `None` if it has no time limit. This may ask Slurm, and take 20 seconds.
    ///
    /// # Errors
    /// A sentence, if Slurm does not tell it.
    pub fn end(&self) -> Result<Option<SystemTime>, String> {
        if let Some(seconds) = env::var("SLURM_JOB_END_TIME").ok().and_then(|text| text.parse::<u32>().ok()) {
            let end = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds.into());
            // Without a limit, Slurm names a time a year ahead. One in the past has been extended.
            if let Ok(left) = end.duration_since(SystemTime::now()) {
                return Ok((left < mutirao_wire::MAX_JOB_TIME / 2).then_some(end));
            }
        }
        let requested = env::var(Allocation::REQUESTED_END).ok().and_then(|text| text.parse::<u32>().ok());
        self.ask_for_end().or_else(|_| match requested {
            Some(seconds) => Ok(Some(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds.into()))),
            None => self.ask_for_end(),
        })
    }

    fn ask_for_end(&self) -> Result<Option<SystemTime>, String> {
        let asked = SystemTime::now();
        let answer = ask("squeue", &["-h", "-j", &self.job, "-o", "%L"]).map_err(|error| format!("squeue: {error}"))?;
        match answer.lines().next().unwrap_or_default().trim() {
            "UNLIMITED" | "NOT_SET" => Ok(None),
            text => parse_time(text).map(|left| Some(asked + left)).ok_or_else(|| format!("squeue answers `{text}`")),
        }
    }

    /// Keeps the jobs within its memory, if Slurm would otherwise cancel all of them. Fails if no thread can start.
    #[cfg(unix)]
    pub fn guard_memory(&self) -> std::io::Result<()> {
        use mutirao_process::tree::budget::{Accounting, enforce};

        enforce(self.memory, || {
            let config = configuration()?;
            let has = |word: &str| config.split([' ', ',', '\n']).any(|found| found == word);
            if has("overmemorykill") && !has("usepss") && !has("noshared") {
                return Some(Accounting::Resident);
            }
            let kills_step = env::var("SLURM_OOMKILLSTEP").map_or(has("oomkillstep"), |value| value != "0");
            (kills_step || has("overmemorykill")).then_some(Accounting::Proportional)
        })
    }

    /// False if the cluster cannot bind tasks to cores. `srun` then complains about any wish in that respect.
    pub(crate) fn may_bind_tasks(&self) -> bool {
        let plugins = configuration().and_then(|config| config.lines().find(|line| line.starts_with("taskplugin ")));
        plugins.is_none_or(|line| line.contains("affinity") || line.contains("cgroup"))
    }

    /// Keeps a command from taking the whole allocation for its own.
    pub(crate) fn hide_from(&self, command: &mut Command) {
        for name in variables_with(&OF_SLURM) {
            if !is_listed(KEPT, name.trim_start_matches("SLURM_")) && !crate::locale::is_named(&name) {
                command.env_remove(name);
            }
        }
        if !self.gpus.is_empty() {
            command.env(DEVICES, self.gpus.join(","));
        }
    }
}

/// The settings of the cluster in lower case. Slurm is asked once.
fn configuration() -> Option<&'static str> {
    static TEXT: LazyLock<Option<String>> =
        LazyLock::new(|| Some(ask("scontrol", &["show", "config"]).ok()?.to_lowercase()));
    TEXT.as_deref()
}

/// Runs one of Slurm's commands, and returns all that it has printed.
fn ask(program: &str, arguments: &[&str]) -> std::io::Result<String> {
    let mut command = Command::new(program);
    command.args(arguments);
    // The user's own filters could hide the job.
    for name in variables_with(&["SQUEUE_"]) {
        command.env_remove(name);
    }
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let began = Instant::now();
    while child.try_wait()?.is_none() {
        if began.elapsed() > ANSWER_WITHIN {
            child.kill().and_then(|()| child.wait())?;
            return Err(std::io::ErrorKind::TimedOut.into());
        }
        thread::sleep(Duration::from_millis(10));
    }
    let output = child.wait_with_output()?;
    Ok(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

fn variables_with(prefixes: &[&str]) -> impl Iterator<Item = String> {
    let names = env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    names.filter(move |name| prefixes.iter().any(|prefix| name.starts_with(prefix)))
}

/// An entry of a list such as `4(x2),1`, counted from 0.
fn nth_count(list: &str, index: u32) -> Option<u32> {
    let mut counts = list.split(',').flat_map(|entry| {
        let (count, times) = entry.trim_end_matches(')').split_once("(x").unwrap_or((entry, "1"));
        std::iter::repeat_n(count, times.parse().unwrap_or(0))
    });
    counts.nth(index as usize)?.parse().ok()
}

/// Reads `[[DAYS-]HOURS:]MINUTES:SECONDS`.
fn parse_time(text: &str) -> Option<Duration> {
    let parts = text.rsplit([':', '-']).zip([1, 60, 3600, 86_400]);
    parts.map(|(part, unit)| Some(Duration::from_secs(unit) * part.parse::<u32>().ok()?)).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the cores, the mebibytes and the GPUs on a machine with 6000 MiB.
    fn found(variables: &str) -> Option<String> {
        let variable = |name: &str| {
            let mut pairs = variables.split(' ').chain(["JOB_ID=7"]).filter_map(|pair| pair.split_once('='));
            pairs.find(|(short, _)| *short == name.trim_start_matches("SLURM_")).map(|(_, value)| value.to_owned())
        };
        let Allocation { cores, memory, gpus, .. } = Allocation::read(&variable, || 6000 << 20)?;
        Some(format!("{cores} {} [{}]", memory >> 20, gpus.join(",")))
    }

    #[test]
    fn a_task_finds_its_own_share_of_the_node() {
        for (variables, share) in [
            ("CPUS_ON_NODE=8 CPUS_PER_TASK=2 TASKS_PER_NODE=4 MEM_PER_CPU=100", "8 800 []"),
            ("CPUS_ON_NODE=8 STEP_TASKS_PER_NODE=4(x2),2 NODEID=2 MEM_PER_NODE=1000", "4 500 []"),
            ("SLURMD_NODENAME=a JOB_CPUS_PER_NODE=4(x2),1 NODEID=1 MEM_PER_NODE=0", "4 6000 []"),
            ("CPUS_ON_NODE=1 CUDA_VISIBLE_DEVICES=0,1", "1 6000 []"),
            ("CPUS_ON_NODE=1 JOB_GPUS=2,3 CUDA_VISIBLE_DEVICES=0,1 MEM_PER_GPU=50", "1 100 [0,1]"),
            ("CPUS_ON_NODE=2 STEP_TASKS_PER_NODE=2 LOCALID=1 STEP_GPUS=2,3", "1 3000 [3]"),
            ("CPUS_ON_NODE=2 STEP_TASKS_PER_NODE=2 LOCALID=1 GPUS_ON_NODE=2 CUDA_VISIBLE_DEVICES=0", "1 3000 [0]"),
        ] {
            assert_eq!(found(variables).as_deref(), Some(share), "{variables}");
        }
        assert_eq!(found("JOB_CPUS_PER_NODE=4"), None, "the shell of salloc is on the login node");
    }

    #[test]
    fn times_are_read_as_squeue_prints_them() {
        let seconds = ["0:59", "1:00:01", "2-00:01:00", "INVALID", ""].map(|text| Some(parse_time(text)?.as_secs()));
        assert_eq!(seconds, [Some(59), Some(3601), Some(172_860), None, None]);
    }
}
