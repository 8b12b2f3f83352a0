//! `mutirao setting set` and `mutirao setting ls`: settings that all masters of a group share.

use clap::Subcommand;
use mutirao_wire::text::printable;
use mutirao_wire::{Body, Json, Setting, SettingName, SettingsAnswer, SettingsQuery};

use crate::cli::node_args::RequestArgs;

/// The commands about shared settings.
#[derive(Debug, Subcommand)]
pub(crate) enum SettingsCommand {
    /// Change a setting for all masters of the group
    Set {
        /// Name of the setting; `mutirao setting ls` lists them
        #[arg(value_name = "NAME")]
        name: String,

        /// New value for all masters of the group, with its unit: 1.5s, 500ms, 70%, 200. A time without a unit is in
        /// seconds. `default` returns to each master's own option
        #[arg(value_name = "VALUE", allow_negative_numbers = true)]
        value: String,

        #[command(flatten)]
        request: RequestArgs,
    },
    /// Show the settings that all masters of the group share
    #[command(name = "ls")]
    Get {
        /// Name of one setting [default: all]
        #[arg(id = "setting", value_name = "NAME")]
        name: Option<String>,

        /// Read this node's own copy, which may be out of date, without consulting the others
        #[arg(long)]
        local: bool,

        #[command(flatten)]
        request: RequestArgs,
    },
}

/// Changes a setting for the whole group, or shows the shared settings.
pub(crate) fn run(command: SettingsCommand) -> u8 {
    let (request, query) = match command {
        SettingsCommand::Set { name, value: text, request } => (
            request,
            SettingsQuery { value: Some(value(&name, &in_seconds(&name, text))), name: Some(name), local: false },
        ),
        SettingsCommand::Get { name, local, request } => (request, SettingsQuery { name, value: None, local }),
    };
    request.ask_group(Body::Settings(Box::new(query)), |answer| listing(&answer))
}

/// Parses a setting's value as a number with a unit, as JSON, or else as a string.
fn value(name: &str, text: &str) -> Json {
    match (text, SettingName::parse(name).and_then(|name| name.with_unit(text))) {
        ("default", _) => Json::null(),
        (_, Some(value)) => value,
        (_, None) => Json::new(text).unwrap_or_else(|| Json::string(text)),
    }
}

/// Interprets a duration without a unit as seconds.
fn in_seconds(name: &str, text: String) -> String {
    let is_time = SettingName::parse(name).is_some_and(|name| name.unit() == "ms");
    if is_time && text.trim().parse::<f64>().is_ok() { format!("{}s", text.trim()) } else { text }
}

fn listing(answer: &SettingsAnswer) -> String {
    let width = answer.settings.iter().map(|setting| setting.name.len()).max().unwrap_or(0);
    let line = |setting: &Setting| {
        let value = match &setting.value {
            Some(value) if *value != Json::null() => {
                let name = SettingName::parse(&setting.name);
                printable(&name.map_or_else(|| value.as_str().to_owned(), |name| name.shown(value)))
            }
            _ => "each master's own option".to_owned(),
        };
        format!("{:<width$}  {value}", printable(&setting.name))
    };
    let mut lines: Vec<String> = answer.settings.iter().map(line).collect();
    if answer.local {
        lines.push(format!("(this node's local copy, revision {}; it may be out of date)", answer.index));
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_stay_numbers_words_become_strings_and_default_is_none() {
        assert_eq!(value("capacity", "200").as_str(), "200");
        assert_eq!(value("lend", "group").as_str(), "\"group\"");
        assert_eq!(value("hold", "default"), Json::null());
    }

    #[test]
    fn a_bare_time_is_in_seconds() {
        for (name, text, sent) in [
            ("hold", "2", "2000"),
            ("hold", "0.5", "500"),
            ("hold", "1.5s", "1500"),
            ("hold", "2ms", "2"),
            ("capacity", "2", "2"),
        ] {
            assert_eq!(value(name, &in_seconds(name, text.to_owned())).as_str(), sent, "{name} {text}");
        }
    }

    #[test]
    fn the_listing_distinguishes_shared_and_unset_settings() {
        let setting = |name: &str, value: Option<&str>| Setting {
            name: name.to_owned(),
            value: value.and_then(Json::new),
            index: 3,
        };
        let settings = vec![setting("capacity", Some("200")), setting("hold", None)];
        let text = listing(&SettingsAnswer { index: 9, local: true, settings });
        let expected = "capacity  200 jobs\nhold      each master's own option\n(this node's local copy, revision 9; \
        it may be out of date)";
        assert_eq!(text, expected);
    }
}
