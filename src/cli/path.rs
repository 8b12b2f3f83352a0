//! Expands `~/` in path options. A shell expands it in `--data-dir ~/x`, but not in `--data-dir=~/x`, environment
//! variables or configuration files.

use std::env;
use std::path::{Component, Path, PathBuf};

use clap::builder::{PathBufValueParser, TypedValueParser};
use serde::{Deserialize, Deserializer, de};

/// Parses a path from the command line or the environment.
pub(super) fn parser() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(|path| expand_tilde(path, env::home_dir()))
}

/// Reads a path from TOML.
pub(super) fn toml<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<PathBuf>, D::Error> {
    expand_tilde(PathBuf::deserialize(deserializer)?, env::home_dir()).map(Some).map_err(de::Error::custom)
}

/// Reads one path or a list of paths from TOML.
pub(super) fn toml_list<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<PathBuf>>, D::Error> {
    let read = |text: String| expand_tilde(text.into(), env::home_dir()).map_err(de::Error::custom);
    super::node::shared_options::one_or_more(deserializer)?
        .map(|texts| texts.into_iter().map(read).collect())
        .transpose()
}

/// Replaces a leading `~` by `home`. A path that exists as written is kept: release 0.1 created directories named `~`,
/// which may contain state.
pub(super) fn expand_tilde(path: PathBuf, home: Option<PathBuf>) -> Result<PathBuf, String> {
    let mut parts = path.components();
    let Some(Component::Normal(first)) = parts.next() else { return Ok(path) };
    let first = first.to_string_lossy();
    let rest = parts.as_path();
    if !first.starts_with('~') || path.exists() {
        return Ok(path);
    }
    if first == "~" {
        let home =
            home.filter(|home| home.has_root()).ok_or("the home directory is unknown; expected the full path")?;
        return Ok(if rest == Path::new("") { home } else { home.join(rest) });
    }
    if rest == Path::new("") {
        return Ok(path);
    }
    Err(format!("only your own home directory can be shortened, to `~/`; expected the full path instead of `{first}`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leading_tilde_is_the_home_directory_and_others_are_names() {
        let read =
            |path: &str| expand_tilde(path.into(), Some("/home/ana".into())).map(|path| path.display().to_string());
        for (written, meant) in [
            ("~", "/home/ana"),
            ("~/", "/home/ana"),
            ("~/a/~", "/home/ana/a/~"),
            ("a/~/b", "a/~/b"),
            ("./~/b", "./~/b"),
            ("/~", "/~"),
            ("~draft.toml", "~draft.toml"),
            ("-", "-"),
        ] {
            assert_eq!(read(written).as_deref(), Ok(meant), "{written}");
        }
        assert!(read("~rui/state").unwrap_err().contains("instead of `~rui`"));
        assert!(expand_tilde("~/a".into(), None).unwrap_err().contains("full path"));
    }
}
