//! `mutirao admin backup` and `mutirao admin restore`: save a master's state and its lab's credentials to a file, and
//! restore them.

use std::fs::File;
use std::io::{self, BufReader};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clap::Args;
use mutirao_cli_support::{CliResult, CommandError};
use mutirao_os::PROGRAM;
use mutirao_store::backup::{BackupInfo, BackupLabel, RestoreOutcome};
use mutirao_store::{Owner, StateDir, StateError};
use mutirao_supervisor::backup::{self, LabRestore, RestoreRefusal, RestoreTarget};
use serde_json::json;

use crate::cli::credentials::read_seal_key;
use crate::cli::node::option_source::read_file;
use crate::cli::node::options::RunArgs;
use crate::cli::node::run::start_error;
use crate::cli::node_args::RequestArgs;
use crate::cli::{exit, lab, path};

#[derive(Args, Debug)]
#[command(
    after_long_help = "Examples:\n  node admin backup ana.tar\n  node admin backup rui.tar --to 192.168.0.12:9101"
)]
pub(crate) struct BackupArgs {
    /// File to write, readable only by you. An existing file is replaced when the new one is complete
    #[arg(value_name = "FILE", value_parser = path::parser())]
    file: PathBuf,

    /// Omit the lab's secret, keys and members; a backup made on the master's machine normally includes them
    #[arg(long)]
    without_credentials: bool,

    #[command(flatten)]
    request: RequestArgs,
}

#[derive(Args, Debug)]
#[command(
    after_long_help = "Examples:\n  node admin restore ana.tar\n  node admin restore ana.tar --config /etc/mutirao.toml"
)]
pub(crate) struct RestoreArgs {
    /// A file written by `admin backup`
    #[arg(value_name = "FILE", value_parser = path::parser())]
    file: PathBuf,

    /// The port with which the master will be started [default: the one that it had]
    #[arg(long, env = "NODE_PORT", value_name = "PORT")]
    port: Option<u16>,

    /// The --data-dir with which the master will be started, or that of `mutirao up` for a lab
    #[arg(long, env = "NODE_DATA_DIR", value_name = "DIR", value_parser = path::parser())]
    data_dir: Option<PathBuf>,

    /// Check that an encrypted backup opens with this key
    #[arg(long, env = "NODE_SEAL_KEY_FILE", value_name = "FILE", value_parser = path::parser())]
    seal_key_file: Option<PathBuf>,

    /// The configuration file of the master, for its port and its data directory
    #[arg(long, env = "NODE_CONFIG", value_name = "FILE", value_parser = path::parser())]
    config: Option<PathBuf>,
}

fn print_note(note: &str) {
    eprintln!("note: {note}");
}

pub(crate) fn backup(args: &BackupArgs) -> CliResult {
    let name = args.file.display();
    let to = &args.request.to;
    let is_of_lab = || lab::stored::credentials_for(std::slice::from_ref(&to.to), false).is_some();
    let (label, bytes) =
        backup::save(&to.only_first().open(), &args.file, !args.without_credentials, is_of_lab, print_note)
            .map_err(|error| format!("no backup was made, and {name} is unchanged: {error}"))?;
    if !label.has_jobs {
        eprintln!(
            "warning: this master keeps its jobs in memory (--durability memory), so the backup does not \
             include them"
        );
    }
    let encryption_note = match label.encrypted {
        true if label.has_credentials => "; its jobs are encrypted, and need the --seal-key-file",
        true => "; it is encrypted, and cannot be restored without the --seal-key-file",
        false => "",
    };
    let master = to.to.to_string();
    let lab = match label {
        BackupLabel { has_credentials: true, .. } => {
            "\nKeep this file secret, and on another machine. It has the lab's credentials in clear text: \
             whoever reads it can run any command on the lab's machines."
        }
        BackupLabel { belongs_to_lab: true, .. } => {
            "\n\
             This backup has no credentials, so it cannot bring the lab back on a new machine. To include \
             them, type `mutirao admin backup FILE` on the master's own machine."
        }
        _ => "",
    };
    let text =
        format!("saved the master at {master} to {name} ({bytes} bytes){encryption_note}{}", PROGRAM.substitute(lab));
    let fields = json!({"ADDRESS": master, "FILE": name.to_string(), "BYTES": bytes, "SEALED": label.encrypted, "SECRET": label.has_credentials});
    Ok(args.request.style().text_or_json(text, &fields).print())
}

/// Restores a backup, and prints each step. Returns the rest of the report, with the next steps for the user.
pub(crate) fn restore(args: &RestoreArgs) -> CliResult<String> {
    let contents = backup::read(&args.file).map_err(|error| failure(args, error))?;
    let label = &contents.label;
    let config: Option<RunArgs> = args.config.as_deref().map(read_file).transpose().map_err(CommandError::usage)?;
    let config = config.unwrap_or_default();
    let port = args.port.or(config.port).unwrap_or(label.address.port());
    let data_dir = args.data_dir.clone().or(config.data_dir);
    match RestoreTarget::choose(&contents, data_dir.as_deref(), args.config.is_some()).map_err(refusal_error)? {
        RestoreTarget::Lab { new_data_dir } => restore_lab(args, &contents, new_data_dir),
        RestoreTarget::LabState(dir) => {
            restore_state(args, label, &dir, port)?;
            Ok(format!("to start the lab, run `{PROGRAM} up`"))
        }
        RestoreTarget::ManualMaster(base) => {
            restore_state(args, label, &base, port)?;
            let key = if label.encrypted { " and its --seal-key-file" } else { "" };
            Ok(format!(
                "start the master as before, with --port {port}{key}; `{PROGRAM} up` does not use this directory"
            ))
        }
    }
}

/// Restores a whole lab, and starts it unless this machine already was its master.
fn restore_lab(args: &RestoreArgs, contents: &BackupInfo, data_dir: Option<&Path>) -> CliResult<String> {
    let (restore, moved) = LabRestore::begin(contents, args.port, data_dir, print_note)
        .map_err(|error| error.downcast().map_or_else(CommandError::from, |refusal| refusal_error(*refusal)))?;
    print!("{moved}");
    restore_state(args, &contents.label, &restore.master.dir, restore.machine.bind().port())?;
    let address = restore.machine.addresses().remove(0);
    let Some(former) = restore.finish(contents)? else {
        return Ok(format!("The lab keeps its current members and options. `{PROGRAM} up` starts it."));
    };
    let report = lab::up::up(&lab::up::UpArgs::default()).map_err(|error| {
        format!("the lab was restored, but failed to start: {}. Fix the error, and type `{PROGRAM} up`", error.cause())
    })?;
    Ok(format!(
        "{report}\n\nMembers reconnect automatically if this machine has one of the former addresses: \
         {}.\nOtherwise, type this on each of them: {PROGRAM} up --master {address}\nWhoever was revoked after the \
         backup must be revoked again. `{PROGRAM} member ls` shows who is absent.",
        former.join(", ")
    ))
}

fn failure(args: &RestoreArgs, error: io::Error) -> String {
    format!("cannot restore {}: {error}. Nothing was deleted", args.file.display())
}

fn refusal_error(refusal: RestoreRefusal) -> CommandError {
    match refusal {
        RestoreRefusal::MachineIsUp => CommandError::new(exit::STATE_IN_USE, refusal),
        RestoreRefusal::NoDefaultDir(error) => start_error(error),
        RestoreRefusal::Ambiguous { .. } | RestoreRefusal::NoCredentials => refusal.into(),
    }
}

/// Describes why a command cannot lock the state directory of a master that should be stopped.
pub(super) fn locking_error(error: StateError) -> CommandError {
    let StateError::InUse { dir, .. } = error else { return start_error(error) };
    let cause = format!("a master is running with the state directory {}", dir.display());
    CommandError::new(exit::STATE_IN_USE, cause).with_hint("stop it first").before_any_change()
}

/// Restores the state below `base`, for a master with this port, and prints a report.
fn restore_state(args: &RestoreArgs, label: &BackupLabel, base: &Path, port: u16) -> CliResult<()> {
    let key = args.seal_key_file.as_deref().map(read_seal_key).transpose().map_err(CommandError::usage)?;
    let owner = Owner::Master(SocketAddr::new(label.address.ip(), port));
    let dir = StateDir::find_for_restore(base, owner).map_err(locking_error)?;
    let file = File::open(&args.file).map(BufReader::new);
    let restored = file.and_then(|file| mutirao_store::backup::restore(&dir, file, key.as_ref()));
    let RestoreOutcome { label, replaced } = restored.map_err(|error| failure(args, error))?;
    println!("restored the master of {} to {}", label.address, dir.path().display());
    println!(
        "running jobs that have files will start again (from a checkpoint, if the backup has one), because their \
         output files may be missing from the backup"
    );
    if let Some(replaced) = replaced {
        println!("the previous state was moved to {}; delete it when you are done", replaced.display());
    }
    Ok(())
}
