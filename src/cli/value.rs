//! `mutirao value set`, `show`, `watch` and `ls`: access the key-value store shared by all masters.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read, Write};
use std::time::Duration;

use clap::{Args, Subcommand};
use mutirao_batch::fields::parse_key;
use mutirao_cli_support::{CliResult, CommandError};
use mutirao_client::Client;
use mutirao_client::ask::AskError;
use mutirao_os::PROGRAM;
use mutirao_wire::Body;
use mutirao_wire::shared::{Change, Entry, MAX_TTL, MAX_VALUE_BYTES};
use mutirao_wire::text::{bytes_text, printable};
use mutirao_wire::time::age_text;

use crate::cli::exit;
use crate::cli::node_args::ToArgs;
use crate::cli::output::command_output::{CommandOutput, OutputStyle, print, report_write_error};
use crate::cli::output::table::{TableColumns, grid};

const KEYS: TableColumns = TableColumns {
    titles: &["KEY", "SIZE", "EXPIRES IN", "WRITTEN BY"],
    numbers: &[1, 2],
    droppable: &[3, 2],
    coloured: None,
};

/// The commands about shared values.
#[derive(Debug, Subcommand)]
pub(crate) enum ValuesCommand {
    /// Set a value that all masters share
    #[command(name = "set")]
    Publish {
        /// Key of 1 to 128 bytes, such as app/colour
        #[arg(value_parser = parse_key)]
        key: String,

        /// The text, @FILE, or @- for standard input; at most 1 MiB. Write @@ for a text that begins with @
        #[arg(allow_negative_numbers = true)]
        value: OsString,

        /// Let the value expire after this time, such as 30, 10m or 7d [default: never]
        #[arg(long, value_name = "SECONDS", value_parser = parse_ttl)]
        ttl: Option<Duration>,

        #[command(flatten)]
        common: ValueCommonArgs,
    },
    /// Print a shared value; a pipe or file gets its exact bytes
    #[command(name = "show")]
    Read {
        /// The key; `mutirao value ls` lists them
        #[arg(value_parser = parse_key)]
        key: String,

        #[command(flatten)]
        common: ValueCommonArgs,
    },
    /// Delete a shared value
    Rm {
        /// The key; `mutirao value ls` lists them
        #[arg(value_parser = parse_key)]
        key: String,

        #[command(flatten)]
        common: ValueCommonArgs,
    },
    /// Print the shared values, and then each change until Ctrl-C
    Watch(Selection),
    /// List the keys of the shared values
    #[command(name = "ls")]
    Keys(Selection),
}

#[derive(Args, Debug)]
pub(crate) struct Selection {
    /// Only keys that begin with this [default: all]
    prefix: Option<String>,

    #[command(flatten)]
    common: ValueCommonArgs,
}

#[derive(Args, Debug)]
pub(crate) struct ValueCommonArgs {
    #[command(flatten)]
    to: ToArgs,

    /// Print a line of JSON for each value, with its version
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(command: &ValuesCommand) -> CliResult {
    use ValuesCommand::{Keys, Publish, Read, Rm, Watch};
    let (Publish { common, .. }
    | Read { common, .. }
    | Rm { common, .. }
    | Watch(Selection { common, .. })
    | Keys(Selection { common, .. })) = command;
    let client = &mut Client::from_connection(common.to.open());
    let style = OutputStyle::for_stdout(common.json);
    match command {
        Publish { key, value, ttl, .. } => {
            let value = load(value).map_err(CommandError::usage)?;
            publish(client, key, Some(&value), *ttl, style)
        }
        Rm { key, .. } => existing(client, key).and_then(|_| publish(client, key, None, None, style)),
        Read { key, .. } => read(client, key, style),
        Watch(selection) => watch(client, selection.prefix.as_deref().unwrap_or_default(), style),
        Keys(selection) => keys(client, selection.prefix.as_deref().unwrap_or_default(), style),
    }
}

fn parse_ttl(text: &str) -> Result<Duration, String> {
    let ttl = crate::cli::admin::token::parse_ttl(text)?;
    (Duration::from_millis(1)..=MAX_TTL).contains(&ttl).then_some(ttl).ok_or_else(|| "expected 1ms to 365d".to_owned())
}

/// Resolves the VALUE argument to bytes: `@FILE` reads a file, `@-` reads standard input, and `@@` escapes a literal
/// `@`.
fn load(argument: &OsString) -> Result<Vec<u8>, String> {
    let text = argument.to_string_lossy();
    let mut value = Vec::new();
    let failed = |error| format!("cannot read {text}: {error}; write @@ for a text that begins with @");
    let source: Box<dyn Read> = match argument.as_encoded_bytes() {
        b"@-" => Box::new(io::stdin()),
        bytes @ [b'@', b'@', ..] => Box::new(&bytes[1..]),
        [b'@', ..] => Box::new(File::open(&text[1..]).map_err(failed)?),
        bytes => Box::new(bytes),
    };
    source.take(MAX_VALUE_BYTES as u64 + 1).read_to_end(&mut value).map_err(failed)?;
    if value.len() > MAX_VALUE_BYTES { Err(AskError::ValueTooLong.to_string()) } else { Ok(value) }
}

fn publish(
    client: &mut Client,
    key: &str,
    value: Option<&[u8]>,
    ttl: Option<Duration>,
    style: OutputStyle,
) -> CliResult {
    let (line, _) = client.write(key, value, ttl)?;
    let text = match value {
        _ if style.json => style.value(&line),
        Some(value) => format!("published {key} ({})", bytes_text(value.len() as u64)),
        None => format!("deleted {key}"),
    };
    Ok(CommandOutput::from(text).print())
}

fn existing(client: &mut Client, key: &str) -> CliResult<Entry> {
    Ok(client.entry(key)?.ok_or_else(|| format!("`{key}` has no value; `{PROGRAM} value ls` lists the keys"))?)
}

fn read(client: &mut Client, key: &str, style: OutputStyle) -> CliResult {
    let entry = existing(client, key)?;
    let value = entry.value.as_deref().unwrap_or_default();
    let text = match str::from_utf8(value) {
        _ if style.json => json(Body::ReadAnswer(Box::new(entry)), style),
        _ if !style.terminal => return Ok(print(value, exit::OK)),
        Ok(text) => text.lines().map(|line| printable(&line.replace('\t', "    ")) + "\n").collect(),
        Err(_) => format!("({} of binary data; redirect it to a file or a pipe)\n", bytes_text(entry.size)),
    };
    Ok(print(text.as_bytes(), exit::OK))
}

fn keys(client: &mut Client, prefix: &str, style: OutputStyle) -> CliResult {
    let entries = client.keys(prefix)?.into_iter();
    let row = |Entry { key, size, ttl, version, .. }| {
        [key, bytes_text(size), ttl.map_or_else(|| "-".to_owned(), age_text), version.node.short().to_owned()]
    };
    let text = if style.json {
        entries.map(|entry| json(Body::ReadAnswer(Box::new(entry)), style)).collect()
    } else if style.terminal {
        grid(&KEYS, &entries.map(row).collect::<Vec<_>>(), style.viewport()).join("\n") + "\n"
    } else {
        entries.map(|entry| entry.key + "\n").collect()
    };
    Ok(print(text.as_bytes(), exit::OK))
}

fn watch(client: &Client, prefix: &str, style: OutputStyle) -> CliResult {
    let mut is_lost = false;
    for change in client.watch(prefix)? {
        if change.is_ok() && std::mem::take(&mut is_lost) {
            eprintln!("connected again");
        }
        let line = match change {
            Err(error) if error.is_denied() => return Err(error.into()),
            Err(error) => {
                eprintln!("warning: {error}; trying again until Ctrl-C");
                is_lost = true;
                continue;
            }
            Ok(change) if style.json => json(Body::Change(Box::new(change)), style),
            Ok(Change::Current) => continue,
            Ok(Change::Removed { key, .. }) => format!("{key} removed\n"),
            Ok(Change::Published(Entry { key, size, value, .. })) => match value.as_deref().map(str::from_utf8) {
                Some(Ok(text)) if size <= 1024 => format!("{key} = {}\n", printable(text).replace('\n', "\\n")),
                _ => format!("{key} ({})\n", bytes_text(size)),
            },
        };
        if let Err(error) = io::stdout().write_all(line.as_bytes()) {
            return Ok(report_write_error(&error, exit::OK));
        }
    }
    Ok(exit::FAILURE)
}

fn json(body: Body, style: OutputStyle) -> String {
    style.value(&OutputStyle::encoded(body)) + "\n"
}
