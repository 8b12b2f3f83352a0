//! Translates the `#SBATCH` directives of a submitted script into an equivalent `node` command. The command is only
//! suggested to the user, never run.

use mutirao_primitives::shell::shell_word;

use crate::options::{SbatchOptions, parse_size};

/// An environment variable that every suggested command sets. If a job has it, its directives have already been
/// translated.
pub const JOB_NAME: &str = "SLURM_JOB_NAME";

/// The long and short names of the options that select an allocation, and therefore belong in `mutirao up --sbatch`.
const ALLOCATION_OPTIONS: [(&str, &str); 5] =
    [("partition", "-p"), ("account", "-A"), ("qos", "-q"), ("constraint", "-C"), ("reservation", "")];

/// The options that become options of the suggested command, or that the advice explains.
const JOB_OPTIONS: &str = "job-name -J cpus-per-task -c ntasks -n ntasks-per-node mem mem-per-cpu time -t gres gpus -G \
    gpus-per-node gpus-per-task export nodes -N dependency -d";

/// The options that are translated only if the command line is known.
const LINE_OPTIONS: &str = "array -a chdir -D input -i output -o error -e open-mode";

/// A script with its parsed `#SBATCH` directives.
pub struct SbatchDirectives {
    pub file: String,
    options: SbatchOptions,
    script: String,
}

impl SbatchDirectives {
    /// Returns `None` if the script has no `#SBATCH` lines.
    pub fn parse(file: &str, script: &str) -> Option<SbatchDirectives> {
        Some(SbatchDirectives {
            options: SbatchOptions::from_script(script)?,
            file: file.to_owned(),
            script: script.to_owned(),
        })
    }

    /// Suggests the equivalent command. `line` is the shell line that runs the script, or `None` if each job has a
    /// different command line. `has_project` says that the user has given `--project`.
    pub fn advice(&self, line: Option<&str>, has_project: bool) -> String {
        let project = if has_project { "--project " } else { "" };
        let options = format!("{project}{}", self.job_options().join(" "));
        let mut advice = match (line, self.options.value("array", "-a")) {
            (None, _) => format!("The equivalent command is:\n  mutirao each {options} COMMAND ::: INPUTS"),
            (Some(line), None) => {
                let line = shell_word(&self.full_line(line, "0"));
                format!("The equivalent command is:\n  mutirao submit {options} --shell sh -- {line}")
            }
            (Some(line), Some(array)) => {
                let (ranges, max_parallel) = array.split_once('%').unwrap_or((array, ""));
                let line = shell_word(&format!("export SLURM_ARRAY_TASK_ID={{}}; {}", self.full_line(line, "{}")));
                let (more, inputs) =
                    self.translate_array(ranges, max_parallel).unwrap_or((String::new(), "INDICES".to_owned()));
                format!("The equivalent command is:\n  mutirao each {options}{more} {line} ::: {inputs}")
            }
        };
        let given = |(long, short): &(&str, &str)| Some(format!("--{long}={}", self.options.value(long, short)?));
        let allocation_options = Vec::from_iter(ALLOCATION_OPTIONS.iter().filter_map(given)).join(" ");
        if !allocation_options.is_empty() {
            advice += &format!("\nAdd {allocation_options} to `mutirao up --sbatch`.");
        }
        if self.options.value("nodes", "-N").is_some_and(|count| count.split('-').next() != Some("1")) {
            advice += "\nA job runs on one machine, so --nodes has no equivalent.";
        }
        if self.options.value("dependency", "-d").is_some() {
            advice += "\nUse --after in place of --dependency.";
        }
        let is_translated = |name: &str| {
            let is_in = |list: &str| list.split(' ').any(|it| it == name.strip_prefix("--").unwrap_or(name));
            is_in(JOB_OPTIONS)
                || line.is_some() && is_in(LINE_OPTIONS)
                || ALLOCATION_OPTIONS.iter().any(|(long, short)| is_in(long) || is_in(short))
        };
        let left_out = Vec::from_iter(self.options.names().filter(|name| !is_translated(name)));
        if !left_out.is_empty() {
            advice += &format!("\nThis command leaves out {}.", left_out.join(", "));
        }
        advice
    }

    fn name(&self) -> &str {
        self.options.value("job-name", "-J").or(self.file.rsplit('/').next()).unwrap_or_default()
    }

    fn job_options(&self) -> Vec<String> {
        let options = &self.options;
        let per_task = options.value("cpus-per-task", "-c").and_then(|count| count.parse::<u32>().ok());
        let slots = per_task.unwrap_or(1).saturating_mul(options.tasks().unwrap_or(1));
        let memory =
            options.memory().or_else(|| parse_size(options.value("mem-per-cpu", "")?)?.checked_mul(slots.into()));
        let words = [
            Some(
                if options.value("export", "") == Some("NONE") { "--inherit-env=false" } else { "--inherit-env" }
                    .to_owned(),
            ),
            (slots > 1).then(|| format!("--slots {slots}")),
            memory.map(|bytes| format!("--memory {}M", bytes.div_ceil(1 << 20))),
            options.time().map(|time| format!("--job-timeout {}m", time.as_secs() / 60)),
            options.gpus().filter(|count| *count > 0).map(|count| format!("--needs gpu={count}")),
            Some(format!("--env {JOB_NAME}={}", shell_word(self.name()))),
            options.tasks().map(|tasks| format!("--env SLURM_NTASKS={tasks}")),
            // Set these variables explicitly, because the job may also run on a worker outside Slurm.
            per_task.map(|count| format!("--env SLURM_CPUS_PER_TASK={count}")),
            self.script.contains("SLURM_SUBMIT_DIR").then(|| "--env SLURM_SUBMIT_DIR=\"$PWD\"".to_owned()),
        ];
        let exported = options.value("export", "").unwrap_or_default().split(',').filter(|entry| entry.contains('='));
        words.into_iter().flatten().chain(exported.map(|entry| format!("--env {}", shell_word(entry)))).collect()
    }

    /// Translates an `--array` list such as `1-9:2,20` into extra options for `each`, and the inputs that follow its
    /// `:::`. Returns `None` if the list is malformed.
    fn translate_array(&self, ranges: &str, max_parallel: &str) -> Option<(String, String)> {
        let mut inputs = Vec::new();
        let mut ends = Vec::new();
        let mut count = 0;
        for range in ranges.split(',') {
            let (range, step) = range.split_once(':').unwrap_or((range, "1"));
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            let [Ok(first), Ok(last), Ok(step)] = [first, last, step].map(str::parse::<u32>) else { return None };
            let steps = last.checked_sub(first)?.checked_div(step)?;
            count += u64::from(steps) + 1;
            ends.extend([first, first + steps * step]);
            inputs.push(match (steps, step) {
                (0, _) => first.to_string(),
                (_, 1) => format!("{first}..{last}"),
                _ => format!("$(seq {first} {step} {last})"),
            });
        }
        let mut more = max_parallel.parse::<u32>().map(|count| format!(" --jobs {count}")).unwrap_or_default();
        for (name, value) in [
            ("SLURM_ARRAY_TASK_COUNT", count.to_string()),
            ("SLURM_ARRAY_TASK_MIN", ends.iter().min()?.to_string()),
            ("SLURM_ARRAY_TASK_MAX", ends.iter().max()?.to_string()),
            ("SLURM_ARRAY_JOB_ID", "$(date +%s)".to_owned()),
        ] {
            if self.script.contains(name) {
                more += &format!(" --env {name}={value}");
            }
        }
        Some((more, inputs.join(" ")))
    }

    /// Adds the directory of `--chdir` and the redirections to a shell line. `index` is substituted for the array index.
    fn full_line(&self, line: &str, index: &str) -> String {
        let mut line = line.to_owned();
        if let Some(dir) = self.options.value("chdir", "-D") {
            // Only the script is relative to the old directory. Its arguments and output files follow the new one.
            let is_whole = |at: &usize| *at == 0 || line[..*at].ends_with([' ', '\'', '"']);
            if !self.file.starts_with('/')
                && let Some(at) = line.match_indices(&self.file).map(|(at, _)| at).find(is_whole)
            {
                let is_quoted = line[..at].ends_with(['\'', '"']);
                line.insert_str(at - usize::from(is_quoted), "\"$OLDPWD\"/");
            }
            line = format!("cd {} && {line}", shell_word(dir));
        }
        let path = |long, short| self.options.value(long, short).map(|pattern| self.file_name(pattern, index));
        if let Some(input) = path("input", "-i") {
            line += &format!(" < {input}");
        }
        let write =
            if self.options.value("open-mode", "").is_some_and(|it| it.starts_with(['a', 'A'])) { ">>" } else { ">" };
        match (path("output", "-o"), path("error", "-e")) {
            (None, None) => line,
            (None, Some(errors)) => format!("{line} 2{write} {errors}"),
            (Some(output), Some(errors)) if output != errors => format!("{line} {write} {output} 2{write} {errors}"),
            (Some(output), _) => format!("{line} {write} {output} 2>&1"),
        }
    }

    /// Translates a file name pattern of `sbatch` into a shell word.
    fn file_name(&self, mut pattern: &str, index: &str) -> String {
        let literal = |text: &str| if text.is_empty() { String::new() } else { shell_word(text) };
        let mut word = String::new();
        while let Some((before, rest)) = pattern.split_once('%') {
            let (width, rest) = rest.split_at(rest.find(|it: char| !it.is_ascii_digit()).unwrap_or(rest.len()));
            // Slurm pads a number with zeros, to at most ten digits.
            let number = |value: &str| match width.parse::<u32>() {
                Ok(width) => format!("$(printf %0{}d {value})", width.min(10)),
                Err(_) => value.to_owned(),
            };
            let mut chars = rest.chars();
            word += &literal(before);
            word += &match chars.next() {
                Some('a') => number(index),
                Some('b') => number(&format!("$(({index} % 10))")),
                Some('n' | 't') => number("0"),
                Some('A' | 'j' | 'J') => "\"$JOB_ID\"".to_owned(),
                Some('s') => "batch".to_owned(),
                Some('x') => literal(self.name()),
                Some('u') => "\"$USER\"".to_owned(),
                Some('N') => "$(hostname -s)".to_owned(),
                Some('%') | None => "%".to_owned(),
                Some(other) => literal(&format!("%{width}{other}")),
            };
            pattern = chars.as_str();
        }
        word + &literal(pattern)
    }
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    fn advice(header: &str) -> Option<String> {
        let script = format!("#!/bin/sh\n\n{header}\necho $SLURM_ARRAY_TASK_COUNT\n#SBATCH --mem=9T");
        Some(SbatchDirectives::parse("jobs/a.sh", &script)?.advice(Some("sh a.sh"), true))
    }

    #[test]
    fn the_header_of_a_script_becomes_options_and_inputs() {
        assert_eq!(advice("##SBATCH -c 2"), None);
        for (header, part) in [
            ("-n 2 -c3 --mem-per-cpu=1G # it's large", "--slots 6 --memory 6144M --env SLURM_JOB_NAME=a.sh"),
            ("-t 1-0 --gres=gpu:a100:2\r", "--job-timeout 1440m --needs gpu=2"),
            ("-a 1-3,7,10-15:2%4", "--jobs 4 --env SLURM_ARRAY_TASK_COUNT=7"),
            ("-a 1-3,7,10-15:2%4", "={}; sh a.sh' ::: 1..3 7 $(seq 10 2 15)"),
            ("-a 1", "mutirao each --project --inherit-env --env"),
            ("--export=NONE", "mutirao submit --project --inherit-env=false --env"),
            ("-a 3-1:0", "::: INDICES"),
            ("-J fit -a 1 -o log/%x_%A_%a.out", r#"> log/fit_"$JOB_ID"_{}.out 2>&1"#),
            ("-a 1 -o %03a%%.out", "> $(printf %03d {})%.out 2>&1"),
            ("--open-mode=append -i in -o out -e err", "'sh a.sh < in >> out 2>> err'"),
            ("--mail-type END -c2 -Hk --mem=1G", "This command leaves out --mail-type, -H."),
            ("-p short -N 2", "Add --partition=short to `mutirao up --sbatch`.\nA job runs on one machine"),
        ] {
            let advice = advice(&format!("#SBATCH {header}")).unwrap();
            assert!(advice.contains(part), "{advice}");
        }
    }

    #[test]
    fn a_script_is_still_found_after_the_change_of_directory() {
        let directives = SbatchDirectives::parse("a b", "#SBATCH --chdir=run -o log").unwrap();
        assert_eq!(directives.full_line("sh 'a b' c", "0"), r#"cd run && sh "$OLDPWD"/'a b' c > log 2>&1"#);
        assert!(directives.advice(None, false).ends_with("leaves out --chdir, -o."));
    }
}
