//! `mutirao admin test-event`: runs the command of `--on-event` once, as a master would.

use std::env;
use std::process::Command;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use mutirao_cli_support::{CliResult, CommandError};
use mutirao_lab::home::{LabHome, host_name};
use mutirao_os::PROGRAM;
use mutirao_supervisor::machine::MachineConfig;
use mutirao_supervisor::variables;

use crate::cli::exit;

/// Options of `mutirao admin test-event`.
#[derive(Args, Debug)]
pub(crate) struct TestEventArgs {
    /// Shell command to try [default: the --on-event of this machine's lab]
    #[arg(value_name = "COMMAND", value_parser = NonEmptyStringValueParser::new())]
    command: Option<String>,
}

pub(crate) fn run(args: &TestEventArgs) -> CliResult {
    let Some(command) = &args.command else {
        return run_stored();
    };
    let output =
        mutirao_runtime::hook::run_test(command, &host_name()).map_err(|failure| format!("the command {failure}"))?;
    output.lines().for_each(|line| println!("{line}"));
    eprintln!("the command got a TEST event, and succeeded");
    Ok(exit::OK)
}

/// Tries the stored command with the variables and the directory of the lab's master, which differ from this terminal's.
fn run_stored() -> CliResult {
    let machine: MachineConfig = LabHome::find()?.load()?;
    let Some(stored) = machine.master.get("on-event").and_then(|values| values.last()) else {
        let text = format!("this machine has no --on-event; set one with `{PROGRAM} up`, or name a command to try");
        return Err(CommandError::usage(text));
    };
    let mut command = Command::new(env::current_exe()?);
    variables::apply(&mut command, &machine, false);
    command.current_dir(env::home_dir().filter(|dir| dir.is_dir()).unwrap_or_else(env::temp_dir));
    let status = command.args(["admin", "test-event", "--", stored]).status()?;
    Ok(if status.success() { exit::OK } else { exit::FAILURE })
}
