//! The Slurm allocation in which this process runs, the Slurm variables that its jobs may inherit, and the memory
//! limit of an allocation or container.

use std::process::{Command, Stdio};
use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime};
use std::{env, io, thread};

use mutirao_conventions::variables::is_listed;
#[cfg(unix)]
use mutirao_process::tree::budget::{MemoryAccounting, enforce};

use crate::resources::DEVICES;

/// The variables that Slurm sets for a worker, including those that tell MPI launchers to use `srun`.
const SLURM_PREFIXES: [&str; 9] = [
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

/// The Slurm variables (without the `SLURM_` prefix) that jobs inherit from the worker. The others are hidden, because
/// they may describe the worker's own resources or task rank.
const KEPT_VARIABLES: &str = "CONF CONF_SERVER CLUSTER_NAME CLUSTERS WORKING_CLUSTER STEPMGR JOB_ID JOBID JOB_NAME JOB_ACCOUNT JOB_QOS \
    JOB_PARTITION JOB_RESERVATION JOB_LICENSES JOB_USER JOB_UID JOB_GID JOB_START_TIME JOB_END_TIME SUBMIT_HOST TMPDIR \
    SCRATCH MPI_TYPE NETWORK PRIO_PROCESS TOPOLOGY_ADDR TOPOLOGY_ADDR_PATTERN";

const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// The resources that Slurm has allocated to this task on its node.
#[derive(Debug, PartialEq)]
pub struct SlurmAllocation {
    /// The Slurm job id, in the form that `squeue` accepts.
    job: String,
    /// The number of cores, at least 1.
    pub cores: u32,
    /// The memory in bytes.
    pub memory: u64,
    /// The CUDA device ids of the GPUs.
    pub gpus: Vec<String>,
}

impl SlurmAllocation {
    /// The variable with the end time requested by `--sbatch`, in Unix seconds. It is used if Slurm does not answer.
    pub const REQUESTED_END: &str = "MUTIRAO_ALLOCATION_END";

    /// The allocation of this process. `None` outside Slurm, including in an `salloc` shell on a login node.
    pub fn current() -> Option<&'static SlurmAllocation> {
        static CURRENT: LazyLock<Option<SlurmAllocation>> =
            LazyLock::new(|| SlurmAllocation::read(&|name| env::var(name).ok(), crate::usable_memory));
        CURRENT.as_ref()
    }

    fn read(variable: &dyn Fn(&str) -> Option<String>, all_memory: fn() -> u64) -> Option<SlurmAllocation> {
        let id = variable("SLURM_JOB_ID")?;
        variable("SLURMD_NODENAME").or(variable("SLURM_CPUS_ON_NODE"))?;
        if variable("MUTIRAO_IGNORE_SLURM").is_some() {
            return None;
        }
        let number = |name: &str| variable(name)?.parse::<u32>().ok().filter(|number| *number > 0);
        let for_this_node = |name: &str| nth_count(&variable(name)?, number("SLURM_NODEID").unwrap_or(0));
        // A batch script has the whole node, whereas the tasks of `srun` share it.
        let tasks = for_this_node("SLURM_STEP_TASKS_PER_NODE").unwrap_or(1).max(1);
        let share =
            number("SLURM_CPUS_ON_NODE").or(for_this_node("SLURM_JOB_CPUS_PER_NODE")).map(|cores| cores / tasks);
        let per_task = number("SLURM_CPUS_PER_TASK");
        let cores = if tasks > 1 { per_task.or(share) } else { share.or(per_task) }.unwrap_or(1).max(1);

        let listed = |name: &str| variable(name).map(|list| crate::resources::parse_devices(&list));
        let given = listed("SLURM_STEP_GPUS").or(listed("SLURM_JOB_GPUS")).unwrap_or_default();
        let on_node = number("SLURM_GPUS_ON_NODE").map_or(given.len(), |count| count as usize);
        let mut gpus = listed(DEVICES).unwrap_or(given);
        // Keep only as many GPUs as Slurm allocated on this node. The list of visible devices may be longer, if it was
        // inherited from the login node.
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
        // Identify a task of a job array as `<array id>_<task id>`. Its plain job id will not do, because for the last
        // task that id also means the whole array.
        let task = variable("SLURM_ARRAY_JOB_ID").zip(variable("SLURM_ARRAY_TASK_ID"));
        Some(SlurmAllocation { job: task.map_or(id, |(array, task)| format!("{array}_{task}")), cores, memory, gpus })
    }

    /// The time at which the allocation ends, or `None` if it has no limit. This may query Slurm and take 20 seconds.
    ///
    /// # Errors
    /// A message, if Slurm does not report the time.
    pub fn end_time(&self) -> io::Result<Option<SystemTime>> {
        if let Some(seconds) = env::var("SLURM_JOB_END_TIME").ok().and_then(|text| text.parse::<u32>().ok()) {
            let end = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds.into());
            // Without a time limit, Slurm reports an end time a year ahead. An end time in the past means that the
            // limit was extended.
            if let Ok(left) = end.duration_since(SystemTime::now()) {
                return Ok((left < mutirao_wire::MAX_JOB_TIME / 2).then_some(end));
            }
        }
        let requested = env::var(SlurmAllocation::REQUESTED_END).ok().and_then(|text| text.parse::<u32>().ok());
        self.query_end_time().or_else(|_| match requested {
            Some(seconds) => Ok(Some(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds.into()))),
            None => self.query_end_time(),
        })
    }

    fn query_end_time(&self) -> io::Result<Option<SystemTime>> {
        let queried_at = SystemTime::now();
        let answer = run_slurm_command("squeue", &["-h", "-j", &self.job, "-o", "%L"])
            .map_err(|error| io::Error::other(format!("squeue: {error}")))?;
        match answer.lines().next().unwrap_or_default().trim() {
            "UNLIMITED" | "NOT_SET" => Ok(None),
            text => parse_time(text)
                .map(|left| Some(queried_at + left))
                .ok_or_else(|| io::Error::other(format!("unexpected output from squeue: `{text}`"))),
        }
    }

    /// Whether the cluster can bind tasks to cores. If not, `srun` complains about any binding option.
    pub(crate) fn may_bind_tasks(&self) -> bool {
        let plugins = slurm_config().and_then(|config| config.lines().find(|line| line.starts_with("taskplugin ")));
        plugins.is_none_or(|line| line.contains("affinity") || line.contains("cgroup"))
    }

    /// Removes the Slurm variables that would make a command assume that it has the whole allocation.
    pub(crate) fn hide_from(&self, command: &mut Command) {
        for name in variables_with(&SLURM_PREFIXES) {
            if !is_listed(KEPT_VARIABLES, name.trim_start_matches("SLURM_")) && !crate::locale::is_set_by_owner(&name) {
                command.env_remove(name);
            }
        }
        if !self.gpus.is_empty() {
            command.env(DEVICES, self.gpus.join(","));
        }
    }
}

/// Starts a thread that keeps the jobs' total memory within the worker's Slurm allocation or container. It acts only if
/// exceeding the limit would kill the worker too. Fails if the thread cannot be started.
#[cfg(unix)]
pub fn enforce_memory_limit() -> io::Result<()> {
    use mutirao_process::cgroup::is_killed_as_group;

    match SlurmAllocation::current() {
        Some(allocation) => enforce(allocation.memory, || {
            let accounting = fatal_accounting(slurm_config().unwrap_or_default(), &|name| env::var(name).ok());
            accounting.or(is_killed_as_group().then_some(MemoryAccounting::Proportional))
        }),
        None if is_killed_as_group() => enforce(crate::usable_memory(), || Some(MemoryAccounting::Proportional)),
        None => Ok(()),
    }
}

#[cfg(not(unix))]
pub fn enforce_memory_limit() -> io::Result<()> {
    Ok(())
}

/// How Slurm counts memory, if it kills a whole step that exceeds its limit. `config` is from [`slurm_config`].
#[cfg(unix)]
fn fatal_accounting(config: &str, variable: &dyn Fn(&str) -> Option<String>) -> Option<MemoryAccounting> {
    let has = |word: &str| config.split([' ', ',', '\n']).any(|found| found == word);
    // Slurm sets the first name, although its manual has the second.
    let setting = variable("SLURM_OOM_KILL_STEP").or_else(|| variable("SLURM_OOMKILLSTEP"));
    let kills_step = setting.map_or(has("oomkillstep"), |value| value != "0");
    match has("overmemorykill") {
        true if has("usepss") => Some(MemoryAccounting::ProportionalWithFiles),
        true if has("noshared") => Some(MemoryAccounting::Anonymous),
        true => Some(MemoryAccounting::Resident),
        false => kills_step.then_some(MemoryAccounting::Proportional),
    }
}

/// The cached output of `scontrol show config`, in lower case.
fn slurm_config() -> Option<&'static str> {
    static TEXT: LazyLock<Option<String>> =
        LazyLock::new(|| Some(run_slurm_command("scontrol", &["show", "config"]).ok()?.to_lowercase()));
    TEXT.as_deref()
}

/// Runs a Slurm command and returns its stdout followed by its stderr.
fn run_slurm_command(program: &str, arguments: &[&str]) -> io::Result<String> {
    let mut command = Command::new(program);
    command.args(arguments);
    // Remove the user's own `squeue` filters, which could hide this Slurm job.
    for name in variables_with(&["SQUEUE_"]) {
        command.env_remove(name);
    }
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let began = Instant::now();
    while child.try_wait()?.is_none() {
        if began.elapsed() > QUERY_TIMEOUT {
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

/// The entry at a zero-based index in a run-length encoded list such as `4(x2),1`.
fn nth_count(list: &str, index: u32) -> Option<u32> {
    let mut counts = list.split(',').flat_map(|entry| {
        let (count, times) = entry.trim_end_matches(')').split_once("(x").unwrap_or((entry, "1"));
        std::iter::repeat_n(count, times.parse().unwrap_or(0))
    });
    counts.nth(index as usize)?.parse().ok()
}

/// Parses `[[DAYS-]HOURS:]MINUTES:SECONDS`.
fn parse_time(text: &str) -> Option<Duration> {
    let parts = text.rsplit([':', '-']).zip([1, 60, 3600, 86_400]);
    parts.map(|(part, unit)| Some(Duration::from_secs(unit) * part.parse::<u32>().ok()?)).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Describes the cores, memory (MiB) and GPUs that are detected from these Slurm variables, on a machine with 6000
    /// MiB.
    fn detected_resources(variables: &str) -> Option<String> {
        let variable = |name: &str| {
            let mut pairs = variables.split(' ').chain(["JOB_ID=7"]).filter_map(|pair| pair.split_once('='));
            pairs.find(|(short, _)| *short == name.trim_start_matches("SLURM_")).map(|(_, value)| value.to_owned())
        };
        let SlurmAllocation { cores, memory, gpus, .. } = SlurmAllocation::read(&variable, || 6000 << 20)?;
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
            assert_eq!(detected_resources(variables).as_deref(), Some(share), "{variables}");
        }
        assert_eq!(detected_resources("JOB_CPUS_PER_NODE=4"), None, "the shell of salloc is on the login node");
    }

    #[test]
    #[cfg(unix)]
    fn memory_is_counted_as_slurm_counts_it_where_an_excess_is_fatal() {
        use MemoryAccounting::{Anonymous, Proportional, ProportionalWithFiles, Resident};
        for (config, kill_step, expected) in [
            ("jobacctgatherparams = usepss", None, None),
            ("", Some("1"), Some(Proportional)),
            ("taskpluginparam = oomkillstep", None, Some(Proportional)),
            ("taskpluginparam = oomkillstep", Some("0"), None),
            ("jobacctgatherparams = overmemorykill", Some("0"), Some(Resident)),
            ("jobacctgatherparams = usepss,overmemorykill", None, Some(ProportionalWithFiles)),
            ("jobacctgatherparams = noshared,overmemorykill", None, Some(Anonymous)),
        ] {
            let variable = |name: &str| if name == "SLURM_OOM_KILL_STEP" { kill_step.map(str::to_owned) } else { None };
            assert_eq!(fatal_accounting(config, &variable), expected, "{config}");
        }
    }

    #[test]
    fn times_are_read_as_squeue_prints_them() {
        let seconds = ["0:59", "1:00:01", "2-00:01:00", "INVALID", ""].map(|text| Some(parse_time(text)?.as_secs()));
        assert_eq!(seconds, [Some(59), Some(3601), Some(172_860), None, None]);
    }
}
