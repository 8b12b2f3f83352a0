//! GNU parallel compatibility for `mutirao each`. Some options work the same way, some behave differently and print a
//! warning, and the rest are rejected with a suggested equivalent. None of them appears in the short help.

use std::ffi::OsString;
use std::num::NonZero;
use std::thread;
use std::time::Duration;

use clap::Args;
use mutirao_batch::inputs::{ColumnSeparator, InputLayout};
use mutirao_cli_support::option_types::whole_number;
use mutirao_os::PROGRAM;
use mutirao_wire::MAX_ATTEMPTS;

use super::EachArgs;

pub(super) const HEADING: &str = "As in GNU parallel";

/// The supported options.
#[derive(Args, Debug)]
#[command(next_help_heading = HEADING)]
pub(super) struct ParallelArgs {
    /// Read a list from this file, like :::: FILE; can be repeated
    #[arg(short, long, value_name = "FILE", conflicts_with = "csv")]
    pub(super) arg_file: Vec<OsString>,

    /// Pair the values of the lists instead of combining them; shorter lists repeat
    #[arg(long, alias = "xapply", conflicts_with = "csv")]
    link: bool,

    /// Column separator; splits each input into {1}, {2} and so on at this string or character class, such as '\t' or
    /// ' +'
    #[arg(short = 'C', long, alias = "col-sep", value_name = "PATTERN", conflicts_with = "csv")]
    colsep: Option<ColumnSeparator>,

    /// Use each list's first value as its name, for {NAME}
    #[arg(long, value_name = "COLON", value_parser = [":"], conflicts_with = "csv")]
    header: Option<String>,

    /// Inputs per job, passed as {1}, {2} and so on; with 0, each input starts a job but is not passed to it
    #[arg(short = 'N', long, value_name = "COUNT", conflicts_with = "csv")]
    max_replace_args: Option<u16>,

    /// Like -N, but {} may be a part of a longer word
    #[arg(short = 'n', long, value_name = "COUNT", conflicts_with_all = ["csv", "max_replace_args"])]
    max_args: Option<u16>,

    /// Skip blank inputs
    #[arg(short = 'r', long)]
    no_run_if_empty: bool,

    /// Prefix each output line with the job's input and a tab
    #[arg(long, conflicts_with_all = ["json", "output_dir", "detach"])]
    pub(super) tag: bool,

    /// The same as --jobs
    #[arg(short = 'P', long, value_name = "COUNT", value_parser = parse_jobs, allow_negative_numbers = true)]
    #[arg(conflicts_with = "jobs")]
    max_procs: Option<usize>,

    /// The same as --attempts COUNT --retry-on-exit
    #[arg(long, value_name = "COUNT", value_parser = whole_number::<u32>(1..=MAX_ATTEMPTS))]
    #[arg(conflicts_with = "attempts")]
    retries: Option<u32>,

    /// Ignored, like --bar, --eta and --will-cite; progress is always shown on a terminal
    #[arg(long, aliases = ["bar", "eta", "will-cite", "no-notice", "gnu", "group"])]
    #[arg(overrides_with = "progress")]
    progress: bool,
}

/// The unsupported options, and what to do instead.
const UNSUPPORTED: &[(&str, &str)] = &[
    (
        "--pipe --pipepart --pipe-part --block --block-size --round-robin --recstart --recend --cat --fifo --tee",
        "split the input into files with `split`, and run a job for each",
    ),
    ("-X -m --xargs -L -l --max-lines -s --max-chars", "-N COUNT gives each job several inputs"),
    ("-I -i --replace --rpl --plus", "use the placeholders {}, {.}, {/}, {/.}, {//} and {#}"),
    ("-q --quote", "put the whole command in quotes"),
    ("-d --delimiter", "convert the delimiter with `tr`, or use -0"),
    (
        "-u --ungroup --line-buffer --linebuffer --lb --tmux",
        "output is printed when a job ends; `mutirao job show --follow` shows it live",
    ),
    ("--joblog --jl", "use --batch NAME, and then `mutirao batch results NAME --table`"),
    ("--resume --resume-failed", "repeat an interrupted command to continue it, or use --batch NAME --update"),
    ("--retry-failed", "use `mutirao batch retry NAME --failed`"),
    (
        "-S --sshlogin --sshloginfile --slf --ssh --onall --nonall",
        "jobs run on all workers; add a machine with `mutirao invite`",
    ),
    (
        "--transfer --transferfile --tf --basefile --bf --return --trc --cleanup",
        "--input sends files, and --output fetches them",
    ),
    ("--files --result --res", "use --output-dir DIR"),
    ("--wd --work-dir", "use --workdir DIR"),
    ("--tagstring --tag-string --ctag", "use --tag"),
    ("--skip-first-line", "use --header : or --csv FILE"),
    ("-v -t --verbose", "--dry-run prints the commands"),
    ("--memfree --memsuspend --noswap", "--memory SIZE reserves memory for each job"),
    ("--load --limit", "-j COUNT limits the number of jobs"),
    ("--nice", "put `nice` before the command"),
    ("--shuf", "pipe the inputs through `shuf`"),
    ("--bg", "use --detach"),
    ("--semaphore --fg", "use `mutirao lock run`"),
    ("--termseq --term-seq", "use --stop-within SECONDS"),
    ("--tmpdir", "set TMPDIR"),
    ("-p --interactive --tty --trim --compress --arg-sep --filter --process-slot-var", "there is no equivalent"),
];

/// Fails if this word is one of the unsupported options, with or without its value.
pub(super) fn check_supported(word: &str) -> Result<(), String> {
    let name = if word.starts_with("--") { word.split('=').next() } else { word.get(..2) }.unwrap_or(word);
    match UNSUPPORTED.iter().find(|(names, _)| names.split(' ').any(|known| known == name)) {
        Some((_, advice)) => Err(format!("GNU parallel's {name} is not supported; {}", PROGRAM.substitute(advice))),
        None => Ok(()),
    }
}

/// Returns a warning if `word` is `--results`. This checks the raw word, because the parser treats it as an alias of
/// `--output-dir`.
pub(super) fn results_warning(word: &str) -> Option<String> {
    let warning = "--results writes DIR/JOB_ID/stdout, not DIR/1/VALUE/stdout as in GNU parallel; --output-dir does \
                   the same without this warning";
    (word.split('=').next() == Some("--results")).then(|| warning.to_owned())
}

/// Translates GNU parallel options into their native equivalents, and warns where the behaviour differs.
pub(super) fn translate(args: &mut EachArgs) {
    args.jobs = args.jobs.or(args.parallel.max_procs);
    let job = &mut args.job.table.job;
    job.submit.attempts = job.submit.attempts.or(args.parallel.retries);
    job.options.retry_on_exit |= args.parallel.retries.is_some();
    // Warn only about delays of up to 60 s. A longer one is unlikely to be meant in GNU parallel's sense, as a gap
    // between job starts.
    if !args.detach && (Duration::from_nanos(1)..=Duration::from_secs(60)).contains(&job.submit.delay) {
        eprintln!(
            "warning: --delay postpones all jobs by the same time, whereas GNU parallel staggers them; -j \
             limits how many start at once"
        );
    }
}

impl ParallelArgs {
    /// Describes how inputs are split and grouped. `null` is true if `-0` was given.
    pub(super) fn layout(&self, null: bool) -> InputLayout {
        InputLayout {
            null,
            link: self.link,
            columns: self.colsep.clone(),
            has_header: self.header.is_some(),
            per_job: self.max_replace_args.or(self.max_args).map(usize::from),
            repeats_words: self.max_replace_args.is_some(),
            skips_blank: self.no_run_if_empty,
        }
    }
}

/// Parses `-j`, where 0 means no limit. `+2` and `200%` also mean no limit; `-2` and `50%` are relative to this
/// machine's cores.
pub(super) fn parse_jobs(text: &str) -> Result<usize, &'static str> {
    let number = |digits: &str| digits.parse::<usize>().map_err(|_| "expected a number such as 4, +0, -1 or 50%");
    let cores = thread::available_parallelism().map_or(1, NonZero::get);
    match (text.split_at_checked(1), text.strip_suffix('%')) {
        (Some(("+", more)), _) => number(more).map(|_| 0),
        (Some(("-", fewer)), _) => Ok(cores.saturating_sub(number(fewer)?).max(1)),
        (_, Some(share)) => number(share).map(|share| if share < 100 { (cores * share / 100).max(1) } else { 0 }),
        _ => number(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::tests::parsed;

    #[test]
    fn an_unsupported_option_names_its_equivalent() {
        for (option, advice) in [("--pipe", "`split`"), ("--joblog=log", "--table"), ("-I@", "placeholders")] {
            let error = parsed(&format!("node each -k {option} wc")).unwrap_err().to_string();
            assert!(error.contains(advice), "{error}");
        }
    }

    #[test]
    fn only_the_long_help_has_the_options() {
        let has_them = |line| parsed(line).unwrap_err().to_string().contains("--colsep");
        assert!(has_them("node each --help") && !has_them("node each -h"));
    }

    #[test]
    fn a_relative_number_of_jobs_never_rounds_down_to_no_limit() {
        assert_eq!(["3", "+0", "200%", "0%", "-9999"].map(parse_jobs), [3, 0, 0, 1, 1].map(Ok));
        assert!(["", "+", "-5%", "x"].iter().all(|text| parse_jobs(text).is_err()));
    }
}
