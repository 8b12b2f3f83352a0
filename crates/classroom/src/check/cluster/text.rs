//! The sentences of the cluster check, which `texts.toml` has in each language.

use std::fmt::Display;
use std::sync::LazyLock;

use serde_json::Value;

use super::Language;

static TEXTS: LazyLock<Value> =
    LazyLock::new(|| toml::from_str(include_str!("texts.toml")).expect("the embedded texts are TOML"));

/// A sentence in no particular language. Its key is stable, and reports give it to programs.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Text {
    pub(super) key: &'static str,
    /// The values for `{0}`, `{1}` and so on, which must need no translation.
    values: Vec<String>,
}

impl Text {
    pub(super) fn new(key: &'static str, values: &[&dyn Display]) -> Text {
        debug_assert!(TEXTS[key]["text"][1].is_string(), "texts.toml lacks {key}");
        Text { key, values: values.iter().map(ToString::to_string).collect() }
    }

    pub(super) fn render(&self, language: Language) -> String {
        self.part("text", language).unwrap_or_else(|| self.key.to_owned())
    }

    /// The advice or explanation that goes with the sentence, if it has one.
    pub(super) fn hint(&self, language: Language) -> Option<String> {
        self.part("hint", language)
    }

    fn part(&self, part: &str, language: Language) -> Option<String> {
        let mut pieces = TEXTS[self.key][part][language as usize].as_str()?.split('{');
        let mut text = pieces.next()?.to_owned();
        // One pass, because a value may come from the checked program and contain braces itself.
        for piece in pieces {
            let filled = piece
                .split_once('}')
                .and_then(|(index, rest)| Some(format!("{}{rest}", self.values.get(index.parse::<usize>().ok()?)?)));
            text += &filled.unwrap_or_else(|| format!("{{{piece}"));
        }
        Some(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_inserted_as_it_is() {
        let text = Text::new("two-leaders", &[&"{1}", &"{0}"]);
        assert_eq!(text.render(Language::En), "{1} and {0} both say that they lead");
    }

    #[test]
    fn both_languages_use_the_same_values() {
        for (key, entry) in TEXTS.as_object().unwrap() {
            for pair in entry.as_object().unwrap().values() {
                let uses =
                    |at: usize| [0, 1, 2].map(|index| pair[at].as_str().unwrap().contains(&format!("{{{index}}}")));
                assert_eq!(uses(0), uses(1), "{key}");
            }
        }
    }
}
