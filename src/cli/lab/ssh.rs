//! `mutirao invite --ssh`: prints a line for each host that [`mutirao_supervisor::ssh`] adds or upgrades.

use std::io::{self, Write};

use mutirao_cli_support::interrupts::{is_interrupted, reraise_signal};
use mutirao_lab::LabResult;
use mutirao_lab::invitation::Invitation;
use mutirao_supervisor::ssh::{HostOutcome, HostReport, SshInstaller};
use mutirao_wire::text::{counted, one_line};
use serde_json::{Value, json};

use crate::cli::exit;
use crate::cli::output::command_output::{CommandOutput, OutputStyle};

pub(super) fn run(
    installer: &SshInstaller,
    hosts: &[String],
    invite: &dyn Fn() -> LabResult<Invitation>,
    style: OutputStyle,
) -> CommandOutput {
    let mut results: Vec<(&str, LabResult<HostReport>)> = Vec::new();
    for host in hosts {
        if results.iter().any(|(earlier, _)| earlier == host) {
            continue;
        }
        let result = if is_interrupted() {
            Err("not tried, because of the interruption".into())
        } else {
            installer.install(host, invite, &|line| print_line(io::stderr(), &format!("{host}: {line}")))
        };
        match &result {
            Ok(_) if style.json => {}
            Ok(report) => print_line(io::stdout(), &format!("{host}: {}", describe(report))),
            Err(error) => print_line(io::stderr(), &format!("error: {host}: {error}")),
        }
        results.push((host, result));
    }
    let mut output = if style.json {
        style.value(&json!({"HOSTS": Vec::from_iter(results.iter().map(to_json))}).to_string()).into()
    } else {
        CommandOutput { out: grouped_notes(&results), ..CommandOutput::default() }
    };
    let failed = Vec::from_iter(results.iter().filter(|(_, result)| result.is_err()).map(|(host, _)| *host));
    if !failed.is_empty() {
        let all = counted(results.len() as u64, "host");
        output.err = format!("error: {} of {all} failed: {}\n", failed.len(), failed.join(" "));
        output.code = exit::FAILURE;
    }
    if is_interrupted() {
        output.print();
        reraise_signal();
        return CommandOutput { code: exit::INTERRUPTED, ..CommandOutput::default() };
    }
    output
}

/// A closed pipe must not stop the work halfway. The exit code still reports the result.
fn print_line(mut stream: impl Write, text: &str) {
    let _: io::Result<()> = writeln!(stream, "{}", one_line(text));
}

fn describe(HostReport { outcome, name, role, version, program, .. }: &HostReport) -> String {
    let member = format!("the {} {name}", role.as_str());
    match outcome {
        HostOutcome::Joined => format!("joined as {member}, with version {version} in {program}"),
        HostOutcome::Upgraded => format!("upgraded {member} to version {version} in {program}"),
        HostOutcome::Unchanged => format!("{member} is up to date"),
        HostOutcome::Newer => format!("{member} keeps its newer version {version}"),
    }
}

fn to_json((host, result): &(&str, LabResult<HostReport>)) -> Value {
    match result {
        Ok(HostReport { outcome, name, role, version, program, notes }) => json!({
            "HOST": host, "STATUS": outcome, "NAME": name, "ROLE": role, "VERSION": version, "PROGRAM": program,
            "NOTES": notes,
        }),
        Err(error) => json!({"HOST": host, "STATUS": "FAILED", "ERROR": error.to_string()}),
    }
}

/// Lists each note once, below the hosts that it concerns.
fn grouped_notes(results: &[(&str, LabResult<HostReport>)]) -> String {
    let reports = Vec::from_iter(results.iter().filter_map(|(host, result)| Some((*host, result.as_ref().ok()?))));
    let mut groups: Vec<(Vec<&str>, Vec<&String>)> = Vec::new();
    for note in reports.iter().flat_map(|(_, report)| &report.notes) {
        let hosts = Vec::from_iter(reports.iter().filter(|(_, it)| it.notes.contains(note)).map(|(host, _)| *host));
        match groups.iter_mut().find(|(known, _)| *known == hosts) {
            Some((_, notes)) if notes.contains(&note) => {}
            Some((_, notes)) => notes.push(note),
            None => groups.push((hosts, vec![note])),
        }
    }
    let mut text = String::new();
    for (hosts, notes) in groups {
        text += &format!("\nOn {}:\n", hosts.join(", "));
        text.extend(notes.into_iter().map(|note| format!("  {}\n", one_line(note))));
    }
    text
}
