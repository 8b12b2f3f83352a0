//! The parts of `mutirao job show` that inspect a job: its files, its provenance and how to reproduce it.

use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use clap::Args;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use mutirao_client::ask::job_line;
use mutirao_client::command_result::{command_text, runs_command};
use mutirao_client::connection::Connection;
use mutirao_client::files::live::JobDirectory;
use mutirao_client::files::provenance::{OUTDATED, Provenance};
use mutirao_client::files::reproduce::{Reproduction, SCRIPT};
use mutirao_client::waiting::record_of;
use mutirao_files::TreePath;
use mutirao_wire::shell::shell_word;
use mutirao_wire::text::one_line;
use mutirao_wire::time::age_text;
use mutirao_wire::{JobRecord, JobRef, JobStatus, RecordsQuery, quote};
use serde_json::json;

use crate::cli::output::command_output::{CommandOutput, OutputStyle};
use crate::cli::stderr;

/// How many inputs are listed with their hashes.
const MAX_LISTED_INPUTS: usize = 20;

/// The options that show something else than the result.
#[derive(Args, Debug)]
#[group(multiple = false)]
pub(super) struct InspectArgs {
    /// List the job's files; its working directory while it runs, its outputs afterwards; with --output-dir, save them
    #[arg(long, conflicts_with_all = ["wait", "follow", "output"])]
    files: bool,

    /// Print one of the job's files, even while it runs; with --follow, as it grows; with --output-dir, save this file
    /// or directory
    #[arg(long, value_name = "PATH", value_parser = crate::cli::path::parser(), conflicts_with_all = ["wait", "output", "json"])]
    file: Option<PathBuf>,

    /// Export the job to this new directory; writes its inputs and a script that runs its command, but executes nothing
    #[arg(long, value_name = "DIR", value_parser = crate::cli::path::parser(), conflicts_with_all = ["wait", "follow", "output", "output_dir"])]
    reproduce: Option<PathBuf>,
}

impl InspectArgs {
    pub(super) fn is_given(&self) -> bool {
        self.files || self.file.is_some() || self.reproduce.is_some()
    }

    pub(super) fn run(
        &self,
        master: Connection,
        job: &JobRef,
        follows: bool,
        dir: Option<&Path>,
        style: OutputStyle,
    ) -> u8 {
        let shown = JobDirectory::open(master, job).and_then(|mut job| match &self.reproduce {
            Some(dir) => reproduce(&mut job, dir, style),
            None => self.show_files(&mut job, follows, dir, style),
        });
        match shown {
            Err(error) if error.kind() != ErrorKind::BrokenPipe => CommandOutput::error(error).print(),
            shown => shown.unwrap_or_default().print(),
        }
    }

    fn show_files(
        &self,
        files: &mut JobDirectory,
        follows: bool,
        dir: Option<&Path>,
        style: OutputStyle,
    ) -> io::Result<CommandOutput> {
        let name = TreePath::from_path(self.file.as_deref().unwrap_or(Path::new(".")));
        let name = name.ok_or_else(|| io::Error::other("--file: expected a relative path without `..`"))?;
        let mut shown = CommandOutput::default();
        if follows && !name.is_empty() {
            files.follow(&name, &mut io::stdout())?;
            shown = shown
                .with_errors((files.job.status != JobStatus::Ok).then(|| job_line(&files.job, stderr::is_terminal())));
        }
        if let Some(dir) = dir {
            files.save(&name, dir)?;
        } else if style.json {
            let all = files.list()?.into_iter().map(|(name, size)| json!({"PATH": name.to_string(), "BYTES": size}));
            shown = style.value(&json!({"FILES": Vec::from_iter(all)}).to_string()).into();
        } else if name.is_empty() {
            for (name, size) in files.list()? {
                let size = size.map_or("-".to_owned(), |size| size.to_string());
                shown.out += &format!("{size:>12}  {}\n", one_line(&name.to_string()));
            }
        } else if !follows {
            files.copy(&name, &mut io::stdout())?;
        }
        Ok(shown)
    }
}

fn reproduce(
    JobDirectory { master, job, .. }: &mut JobDirectory,
    dir: &Path,
    style: OutputStyle,
) -> io::Result<CommandOutput> {
    let record = record_of(master, &job.job_id, RecordsQuery::default());
    let record = &record
        .ok_or_else(|| io::Error::other("the job cannot be reproduced, because the master has no record of it"))?;
    let mut provenance = Provenance::of(record);
    provenance.load_inputs(master, record)?;
    let reproduction = Reproduction {
        record,
        provenance: &provenance,
        heading: &summary_lines(record, &provenance),
        conda_installer: mutirao_service::CONDA_INSTALLER,
        thread_variables: &mutirao_process::THREAD_VARIABLES,
    };
    let gaps = reproduction.write(master, dir)?;
    let script = dir.join(SCRIPT).display().to_string();
    let shown =
        style.text_or_json(format!("to run the job here: sh {}", shell_word(&script)), &json!({"SCRIPT": script}));
    Ok(CommandOutput { err: gaps.iter().map(|gap| format!("warning: {gap}\n")).collect(), ..shown })
}

fn row(label: &str, text: &str) -> String {
    format!("{:<11}{}", format!("{label}:"), one_line(text))
}

/// Summarises a job's command, machine, time and software.
fn summary_lines(record: &JobRecord, provenance: &Provenance) -> Vec<String> {
    let job = &record.view;
    let machine = job.worker.as_ref().map(|id| match &record.worker_name {
        Some(name) => format!("{name} ({id})"),
        None => id.to_string(),
    });
    let time = record.started.zip(record.duration).and_then(|(ago, duration)| {
        let start = Timestamp::from_second(mutirao_os::wall_clock().checked_sub(ago)?.as_secs() as i64).ok()?;
        Some(format!(
            "{}, for {}",
            start.to_zoned_datetime(TimeZone::system()).strftime("%F %T %Z"),
            age_text(duration)
        ))
    });
    let mut facts = vec![
        ("job", format!("{}, attempt {}", job.job_id, job.attempt)),
        (if runs_command(job) { "command" } else { "params" }, command_text(record)),
        ("machine", machine.unwrap_or_default()),
        ("time", time.unwrap_or_default()),
    ];
    facts.extend(provenance.software(record));
    facts.iter().filter(|(_, text)| !text.is_empty()).map(|(label, text)| row(label, &quote(text, 300))).collect()
}

/// Prints a job's provenance to standard error, because standard output is reserved for its result.
pub(super) fn show_provenance(master: &Connection, record: &JobRecord) {
    let mut provenance = Provenance::of(record);
    let loaded = provenance.load_inputs(master, record);
    let mut lines = summary_lines(record, &provenance);
    // The many hidden files of a project, such as those in `.git`, would otherwise fill the list.
    let (hidden, visible): (Vec<_>, Vec<_>) =
        provenance.hashes().partition(|(name, _)| name.to_string().starts_with('.'));
    let mut hashes = visible.into_iter().chain(hidden);
    lines.extend(hashes.by_ref().take(MAX_LISTED_INPUTS).map(|(name, hash)| row("input", &format!("{hash} {name}"))));
    if let more @ 1.. = hashes.count() {
        lines.push(row("inputs", &format!("{more} more; --reproduce lists all")));
    }
    lines.extend(provenance.is_outdated.then(|| row("inputs", OUTDATED)));
    lines.extend(loaded.err().map(|error| row("inputs", &format!("not known: {error}"))));
    // Ignore errors, because standard error may be a closed pipe.
    let _: io::Result<()> = writeln!(io::stderr(), "{}", lines.join("\n"));
}
