//! Sets a command's Slurm variables so that, inside an allocation, it sees a Slurm job of its own size.
//! `docs/reference/slurm.md` lists them.
//!
//! Variables that the job or the worker has set with `--env` are kept. An error means that the command has not started.

mod mentions;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{env, io};

use mutirao_wire::command::CommandSpec;
use mutirao_wire::shell;
use mutirao_wire::terminal::checksum;

use self::mentions::{ID_VARIABLES, SlurmMentions};
use super::PreparedCommand;
use crate::resources::{DEVICES, parse_devices};
use crate::{Context, SlurmAllocation, locale};

pub(super) const SUBMIT_DIR: &str = "SLURM_SUBMIT_DIR";

/// The variables that are the same for all jobs, each of which is the first task on its only node. The worker allocates
/// the cores, so `srun` must not wait for them. Launchers must not bind tasks either, because all would choose the same
/// cores.
const FIXED_VARIABLES: &str = "SLURM_JOB_NUM_NODES=1 SLURM_NNODES=1 SLURM_NODEID=0 SLURM_PROCID=0 SLURM_LOCALID=0 SLURM_GTIDS=0 \
    SLURM_OVERLAP=1 SLURM_OVERCOMMIT=1 HYDRA_BOOTSTRAP=fork I_MPI_HYDRA_BOOTSTRAP=fork I_MPI_PIN=0 \
    OMPI_MCA_hwloc_base_binding_policy=none PRTE_MCA_hwloc_default_binding_policy=none PRTE_MCA_bindto=none";

/// Variables that Slurm resets to the whole allocation's values in `srun` tasks. A task prolog restores the job's
/// values.
const RESTORED_VARIABLES: [&str; 5] =
    ["SLURM_CPUS_ON_NODE", "SLURM_JOB_CPUS_PER_NODE", "SLURM_GPUS_ON_NODE", SUBMIT_DIR, DEVICES];

/// The range of synthetic Slurm job ids. They are higher than any real id, except on federated Slurm clusters, and fit
/// in a signed 32-bit integer, since scripts use them as random seeds.
const PRIVATE_IDS: std::ops::Range<u64> = 100_000_000..1 << 31;

/// Chooses the shell for an `sh` command line. Dash cannot import the `module` function and would carry on without it,
/// so lines that use it get bash.
pub(super) fn shell_for(line: &str) -> &'static str {
    let loads_modules = || ["module", "ml"].iter().any(|name| shell::mentions_program(line, name));
    if SlurmAllocation::current().is_some() && env::var_os("MODULESHOME").is_some() && loads_modules() {
        "bash"
    } else {
        "sh"
    }
}

/// Derives a synthetic Slurm job id. Consecutive jobs get consecutive ids, so those in one batch never collide.
fn private_id(job: &str) -> u64 {
    let (stem, count) =
        job.rsplit_once('-').and_then(|(stem, count)| Some((stem, count.parse().ok()?))).unwrap_or((job, 0));
    PRIVATE_IDS.start + u64::from(checksum(stem)).wrapping_add(count) % (PRIVATE_IDS.end - PRIVATE_IDS.start)
}

/// The Slurm variables for a job with this many slots, divided among `tasks` if the job specifies that.
fn size_variables(slots: u32, tasks: Option<u32>) -> BTreeMap<&'static str, String> {
    let fixed = FIXED_VARIABLES.split(' ').filter_map(|entry| entry.split_once('='));
    let mut variables = BTreeMap::from_iter(fixed.map(|(name, value)| (name, value.to_owned())));
    let mut set =
        |names: &'static str, value: u32| variables.extend(names.split(' ').map(|it| (it, value.to_string())));
    set("SLURM_CPUS_ON_NODE SLURM_JOB_CPUS_PER_NODE", slots);
    set("SLURM_NTASKS SLURM_NPROCS SLURM_TASKS_PER_NODE", tasks.unwrap_or(1));
    set("SLURM_CPUS_PER_TASK", (slots / tasks.unwrap_or(1)).max(1));
    if tasks.is_none() {
        // Open MPI would otherwise refuse to start more than one rank.
        set("OMPI_MCA_ras_slurm_use_entire_allocation PRTE_MCA_ras_slurm_use_entire_allocation", 1);
    }
    variables
}

/// The path of a Slurm task prolog that exports the variables in `MUTIRAO_TASK_EXPORTS`. `None` if the script cannot be
/// created, or if the allocation has several nodes, because the script exists only on this one.
fn task_prolog() -> Option<PathBuf> {
    if env::var("SLURM_JOB_NUM_NODES").ok()? != "1" {
        return None;
    }
    let dir = mutirao_os::local_directory()?;
    let path = dir.join("slurm-task-prolog");
    #[cfg(unix)]
    if !path.exists() {
        let script = tempfile::NamedTempFile::new_in(&dir).ok()?;
        std::fs::write(&script, "#!/bin/sh\nprintf %s \"$MUTIRAO_TASK_EXPORTS\"\n").ok()?;
        std::fs::set_permissions(&script, std::os::unix::fs::PermissionsExt::from_mode(0o700)).ok()?;
        mutirao_os::CommitMode::DURABLE.persist(script, &path).ok()?;
    }
    Some(path)
}

impl PreparedCommand {
    /// Sets the job's Slurm variables. Call it after the command's directory and other variables are set.
    pub(super) fn set_slurm_variables(
        &mut self,
        allocation: &SlurmAllocation,
        spec: &CommandSpec,
        context: &Context,
    ) -> io::Result<()> {
        let is_given = |name: &str| spec.env.contains_key(name) || locale::is_set_by_owner(name);
        let dir = PathBuf::from(self.variable("PWD").unwrap_or_default());
        if !is_given(SUBMIT_DIR) {
            self.command.env(SUBMIT_DIR, &dir);
        }
        // Do not scan scripts for a sandboxed job, because the result would reveal what the machine owner's files
        // contain.
        let mentions = if self.sandbox().is_some() || spec.resident.is_some() {
            SlurmMentions::default()
        } else {
            let words = [self.command.get_program()].into_iter().chain(self.command.get_args());
            SlurmMentions::of(Vec::from_iter(words.map(|word| word.to_string_lossy())).join(" "), &dir, &|it| {
                self.variable_text(it)
            })
        };
        let slots = context.slots();
        let tasks = self.variable_text("SLURM_NTASKS").and_then(|count| count.parse().ok()).filter(|count| *count > 0);
        let mut variables = size_variables(slots, tasks);
        if let Ok(node) = env::var("SLURMD_NODENAME") {
            variables.extend(["SLURM_JOB_NODELIST", "SLURM_NODELIST"].map(|name| (name, node.clone())));
        }
        if allocation.may_bind_tasks() {
            variables.insert("SLURM_CPU_BIND", "none".to_owned());
        }
        if mentions.has("SLURM_NTASKS_PER_NODE") {
            variables.insert("SLURM_NTASKS_PER_NODE", tasks.unwrap_or(1).to_string());
        }
        if !allocation.gpus.is_empty() {
            let count = parse_devices(&self.variable_text(DEVICES).unwrap_or_default()).len();
            variables.insert("SLURM_GPUS_ON_NODE", count.to_string());
        }
        // `srun` enforces `SLURM_MEM_PER_CPU` and `SLURM_MEM_PER_NODE`, and fails if both are set. So a job gets at
        // most one, and only if it has a memory limit or its scripts mention that variable.
        let share = allocation.memory / u64::from(allocation.cores) * u64::from(slots.min(allocation.cores));
        let mebibytes = context.memory_limit().unwrap_or(share) >> 20;
        if mentions.has("SLURM_MEM_PER_CPU") && !mentions.has("SLURM_MEM_PER_NODE") {
            variables.insert("SLURM_MEM_PER_CPU", (mebibytes / u64::from(slots)).to_string());
        } else if mentions.has("SLURM_MEM_PER_NODE") || context.memory_limit().is_some() {
            variables.insert("SLURM_MEM_PER_NODE", mebibytes.to_string());
        }
        if mentions.has_job_id() && mentions.needs_real_id() {
            self.differences.shares_slurm_id = true;
        } else if let Some(attempt) = context.attempt()
            && (mentions.has_job_id() || self.sandbox().is_some())
        {
            variables.extend(ID_VARIABLES.map(|name| (name, private_id(attempt.job_id.as_str()).to_string())));
        }
        self.command.envs(variables.into_iter().filter(|(name, _)| !is_given(name)));
        self.command.envs(spec.env.get_key_value("SLURM_CPUS_PER_TASK"));
        if self.sandbox().is_none() && !is_given("SLURM_TASK_PROLOG") {
            self.command.envs(task_prolog().map(|path| ("SLURM_TASK_PROLOG", path)));
            self.export_to_tasks();
        }
        self.create_private_scratch(&|name| mentions.has(name) && !is_given(name))
    }

    pub(super) fn export_to_tasks(&mut self) {
        let lines =
            RESTORED_VARIABLES.iter().filter_map(|name| Some(format!("export {name}={}\n", self.variable_text(name)?)));
        let lines = String::from_iter(lines);
        self.command.env("MUTIRAO_TASK_EXPORTS", lines);
    }

    /// Gives the job a private subdirectory in each of the allocation's scratch directories, because scripts written
    /// for `sbatch` expect not to share them.
    fn create_private_scratch(&mut self, is_used: &dyn Fn(&str) -> bool) -> io::Result<()> {
        let id = env::var(ID_VARIABLES[0]).unwrap_or_default();
        let variables = env::vars_os().filter_map(|(name, dir)| name.into_string().ok().zip(dir.into_string().ok()));
        for (name, dir) in variables.filter(|(name, _)| name.contains("TMP") || name.contains("SCRATCH")) {
            let is_temporary = matches!(name.as_str(), "TMPDIR" | "SLURM_TMPDIR");
            let has_id = dir.split(|letter: char| !letter.is_alphanumeric()).any(|part| part == id);
            // Replace only directories that clearly belong to the allocation. `/tmp` may be private to it too, but
            // scripts may count on sharing `/tmp`.
            if (has_id || name.starts_with("SLURM_")) && is_used(&name) && Path::new(&dir).is_dir() {
                let own = tempfile::Builder::new().prefix("job-").disable_cleanup(!is_temporary).tempdir_in(dir)?;
                self.command.env(name, own.path());
                self.scratch.push(own);
            }
        }
        Ok(())
    }

    fn variable_text(&self, name: &str) -> Option<String> {
        self.variable(name)?.into_string().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_divide_the_slots_of_their_job() {
        let sizes =
            |tasks| ["NTASKS", "CPUS_PER_TASK"].map(|name| size_variables(6, tasks)[&*format!("SLURM_{name}")].clone());
        assert_eq!([None, Some(3), Some(9)].map(sizes), [["1", "6"], ["3", "2"], ["9", "1"]]);
    }

    #[test]
    fn the_jobs_of_a_large_batch_have_distinct_ids_that_slurm_does_not_use() {
        let ids = std::collections::BTreeSet::from_iter((0..100_000).map(|count| private_id(&format!("ab-1-{count}"))));
        assert!(ids.len() == 100_000 && ids.iter().all(|id| PRIVATE_IDS.contains(id)));
    }
}
