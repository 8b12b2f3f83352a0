//! Parses the value of `--sbatch`. It rejects options that would break the rule of one worker per allocation, and
//! infers the size of an allocation where possible. Slurm validates everything else.

use std::time::Duration;

use mutirao_primitives::InvalidInput;

const SINGLE_WORKER_REASON: &str =
    "an allocation is one worker on one node, and --slurm sets the maximum number of allocations";
const MANAGED_FILES_REASON: &str =
    "allocations keep their output in the directory of the lab, where `mutirao doctor` reads it";
const MANAGED_START_REASON: &str = "mutirao starts, monitors and replaces the allocations itself";

/// The rejected options: long name, short name and reason.
const REJECTED_OPTIONS: [(&str, &str, &str); 13] = [
    ("array", "-a", SINGLE_WORKER_REASON),
    ("job-name", "-J", "mutirao identifies its allocations by their job name; use --comment"),
    ("output", "-o", MANAGED_FILES_REASON),
    ("error", "-e", MANAGED_FILES_REASON),
    ("chdir", "-D", MANAGED_FILES_REASON),
    ("wrap", "", MANAGED_START_REASON),
    ("wait", "-W", MANAGED_START_REASON),
    ("quiet", "-Q", MANAGED_START_REASON),
    ("requeue", "", MANAGED_START_REASON),
    ("test-only", "", MANAGED_START_REASON),
    ("help", "-h", MANAGED_START_REASON),
    ("usage", "", MANAGED_START_REASON),
    ("version", "-V", MANAGED_START_REASON),
];

/// A list of `sbatch` arguments, as given in `--sbatch`.
#[derive(Clone, Debug, Default)]
pub struct SbatchOptions(pub(crate) Vec<String>);

impl SbatchOptions {
    /// Splits `text` using shell quoting rules. Fails on an unclosed quote or a disallowed option.
    pub fn parse(text: &str) -> Result<SbatchOptions, InvalidInput> {
        let options = SbatchOptions(shlex::split(text).ok_or("a quote is not closed")?);
        for (long, short, reason) in REJECTED_OPTIONS {
            // sbatch also accepts abbreviated option names.
            if (2..=long.len()).any(|length| options.value(&long[..length], short).is_some()) {
                return Err(format!("leave out --{long}: {reason}").into());
            }
        }
        let has_more_nodes = options.value("nodes", "-N").is_some_and(|count| !["1", "1-1"].contains(&count));
        if has_more_nodes || options.0.iter().any(|word| word == ":") {
            return Err(format!("expected --nodes=1: {SINGLE_WORKER_REASON}").into());
        }
        if options.cluster().is_some_and(|name| name.contains(',') || name == "all") {
            return Err("expected only one name in --clusters".into());
        }
        Ok(options)
    }

    /// Parses the `#SBATCH` lines of a script. Like `sbatch`, it stops at the first command.
    pub fn from_script(script: &str) -> Option<SbatchOptions> {
        let header = script.lines().take_while(|line| line.trim().is_empty() || line.trim_start().starts_with('#'));
        let words = Vec::from_iter(header.filter_map(|line| shlex::split(line.strip_prefix("#SBATCH")?)).flatten());
        (!words.is_empty()).then_some(SbatchOptions(words))
    }

    /// The last value of an option. `short` is empty if the option has no short form.
    pub fn value(&self, long: &str, short: &str) -> Option<&str> {
        self.0.iter().enumerate().rev().find_map(|(index, word)| {
            let next = self.0.get(index + 1).map_or("", String::as_str);
            if let Some(option) = word.strip_prefix("--") {
                let (name, value) = option.split_once('=').unwrap_or((option, next));
                return (name == long).then_some(value);
            }
            let attached = word.strip_prefix(short)?;
            (!short.is_empty()).then_some(if attached.is_empty() { next } else { attached })
        })
    }

    /// The options as they are spelt, without their values.
    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        let options = self.0.iter().filter(|word| word.starts_with('-'));
        options.filter_map(|word| if word.starts_with("--") { word.split('=').next() } else { word.get(..2) })
    }

    /// The cluster selected by the options. `None` means the login node's own.
    pub fn cluster(&self) -> Option<&str> {
        self.value("clusters", "-M").or(self.value("cluster", ""))
    }

    /// The number of cores in an allocation, if the options determine it.
    pub fn cores(&self) -> Option<u32> {
        if self.value("exclusive", "").or(self.value("mincpus", "")).is_some() {
            return None;
        }
        self.value("cpus-per-task", "-c")?.parse::<u32>().ok()?.checked_mul(self.tasks().unwrap_or(1))
    }

    pub(crate) fn tasks(&self) -> Option<u32> {
        self.value("ntasks", "-n").or(self.value("ntasks-per-node", ""))?.parse().ok()
    }

    /// The number of GPUs requested, if the options specify it.
    pub fn gpus(&self) -> Option<u32> {
        let count = |text: &str| text.rsplit(':').next().and_then(|last| last.parse().ok()).unwrap_or(1u32);
        let resource = self.value("gres", "").and_then(|list| list.split(',').find(|entry| entry.starts_with("gpu")));
        let per_node = self.value("gpus", "-G").or(self.value("gpus-per-node", "")).or(resource).map(count);
        per_node.or_else(|| count(self.value("gpus-per-task", "")?).checked_mul(self.tasks().unwrap_or(1)))
    }

    /// The memory of an allocation in bytes, if the options determine it.
    pub fn memory(&self) -> Option<u64> {
        match self.value("mem", "") {
            Some(size) => parse_size(size),
            None => parse_size(self.value("mem-per-cpu", "")?)?.checked_mul(self.cores()?.into()),
        }
    }

    /// Whether an allocation may have GPUs.
    pub fn may_have_gpus(&self) -> bool {
        self.0.iter().any(|word| word.contains("gpu")) || self.value("exclusive", "-G").is_some()
    }

    /// The time limit of an allocation, if the options set one.
    pub fn time(&self) -> Option<Duration> {
        parse_time_limit(self.value("time", "-t")?)
    }
}

/// Parses a memory size. Also returns `None` for 0, which means all of the node's memory.
pub(crate) fn parse_size(size: &str) -> Option<u64> {
    let digits = size.trim_end_matches(char::is_alphabetic);
    let unit = size[digits.len()..].chars().next().unwrap_or('M').to_ascii_uppercase();
    digits.parse::<u64>().ok()?.checked_mul(1024 << (10 * "KMGT".find(unit)?)).filter(|bytes| *bytes > 0)
}

/// Parses a time limit in any of Slurm's formats, rounding up to whole minutes as Slurm does. Returns `None` if there
/// is no limit.
pub(crate) fn parse_time_limit(text: &str) -> Option<Duration> {
    let units: &[u64] = match (text.contains('-'), text.matches(':').count()) {
        (true, _) => &[86_400, 3600, 60, 1],
        (false, 2) => &[3600, 60, 1],
        (false, _) => &[60, 1],
    };
    let parts = text.split(['-', ':']).zip(units).map(|(part, unit)| Some(u64::from(part.parse::<u32>().ok()?) * unit));
    let seconds = parts.sum::<Option<u64>>()?;
    (seconds > 0).then(|| Duration::from_secs(seconds.next_multiple_of(60)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_and_times_are_read_in_all_their_forms() {
        for (text, cores, megabytes, minutes) in [
            ("-p short --comment 'a b' --wait-all-nodes=1", None, None, None),
            ("-c4 -n 2 --mem-per-cpu=1G -t 90", Some(8), Some(8192), Some(90)),
            ("--cpus-per-task 2 --mem 500 --time=1 --time=2:00:00", Some(2), Some(500), Some(120)),
            ("-c 2 --exclusive --mem=0 -N1 --time=1-1", None, None, Some(1500)),
            ("--mem=2gb --time=1:30 --export=NONE", None, Some(2048), Some(2)),
            ("--time=UNLIMITED", None, None, None),
        ] {
            let options = SbatchOptions::parse(text).unwrap();
            assert_eq!(options.cores(), cores, "{text}");
            assert_eq!(options.memory().map(|bytes| bytes >> 20), megabytes, "{text}");
            assert_eq!(options.time().map(|time| time.as_secs() / 60), minutes, "{text}");
        }
    }

    #[test]
    fn options_that_would_hide_or_multiply_allocations_are_refused() {
        for text in ["-N2", "--nodes 1-4", "--arr=1-9", "-a 1-2", "-Jx", "--output=x", "-W", "-c1 : -c2", "-M a,b", "'"]
        {
            assert!(SbatchOptions::parse(text).is_err(), "{text}");
        }
    }
}
