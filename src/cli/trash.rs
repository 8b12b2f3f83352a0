//! `mutirao trash`: lists and deletes the old versions of the files that commands have replaced or removed.

use std::io;

use clap::Subcommand;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use mutirao_client::user_files::trash::{self, TrashItem};
use mutirao_wire::text::{bytes_text, one_line};
use serde_json::json;

use crate::cli::output::command_output::OutputStyle;

#[derive(Debug, Subcommand)]
pub(crate) enum TrashCommand {
    /// List old file versions with their original and current paths
    Ls {
        /// Print the list as JSON
        #[arg(long)]
        json: bool,
    },
    /// Delete all old file versions; undo can no longer restore them
    Empty,
}

/// Lists or empties the trash, and returns the exit code.
pub(crate) fn run(command: &TrashCommand) -> io::Result<u8> {
    let TrashCommand::Ls { json } = *command else {
        return Ok(OutputStyle::for_stdout(false)
            .text_or_json(format!("freed {}", bytes_text(trash::empty()?)), &json!({}))
            .print());
    };
    let mut lines = Vec::new();
    let mut files = Vec::new();
    for TrashItem { moved, cause, path, kept, bytes } in trash::list()? {
        let time = Timestamp::try_from(moved).unwrap_or_default();
        let local = time.to_zoned_datetime(TimeZone::system()).strftime("%F %R").to_string();
        let [path, kept] = [path, kept].map(|path| path.display().to_string());
        lines.push(one_line(&format!("{local}  {cause}  {}  {path} -> {kept}", bytes_text(bytes))));
        files.push(json!({"TIME": time.as_second(), "CAUSE": cause, "BYTES": bytes, "PATH": path, "KEPT": kept}));
    }
    let size = trash::size();
    lines.push(format!("the trash holds {}", bytes_text(size)));
    Ok(OutputStyle::for_stdout(json).text_or_json(lines.join("\n"), &json!({"FILES": files, "BYTES": size})).print())
}
