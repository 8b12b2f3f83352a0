//! Warns when a job's parameters, which other users can list, contain a variable that looks like a credential.
//!
//! The guess only decides about a warning, and no value is ever shown.

use std::collections::HashSet;
use std::path::Path;

use mutirao_conventions::variables::is_inherited;
use mutirao_wire::text::one_line;

/// Endings of a word in a variable's name that mean a credential, as in `HF_TOKEN` or `PGPASSWORD`.
const SECRET_WORDS: [&str; 6] = ["TOKEN", "SECRET", "PASSWORD", "PASSWD", "PASSPHRASE", "APIKEY"];

/// Last words that also have harmless meanings, as in `SORT_KEY`, so the value must look generated too.
const AMBIGUOUS_WORDS: [&str; 6] = ["KEY", "PASS", "PWD", "PAT", "AUTH", "CREDENTIALS"];

/// Last words of variables that only say where a credential is.
const LOCATIONS: [&str; 6] = ["FILE", "PATH", "DIR", "URL", "NAME", "ID"];

/// Words that make the last word `KEY` unambiguous.
const KINDS_OF_KEY: [&str; 6] = ["API", "ACCESS", "SECRET", "PRIVATE", "LICENSE", "LICENCE"];

/// How JSON web tokens and the tokens of well-known services begin.
const TOKEN_PREFIXES: [&str; 8] = ["eyJ", "ghp_", "gho_", "github_pat_", "glpat-", "hf_", "sk-", "xoxb-"];

/// The variables of one run that were reported.
#[derive(Default)]
pub(crate) struct ExposedSecrets(HashSet<String>);

impl ExposedSecrets {
    /// One warning for each of a job's variables that looks like a credential and was not reported before.
    pub(crate) fn warnings<'a>(
        &mut self,
        variables: impl IntoIterator<Item = (&'a String, &'a String)>,
    ) -> Vec<String> {
        let mut warnings = Vec::new();
        for (name, value) in variables {
            if !self.0.contains(name) && looks_secret(name, value) {
                self.0.insert(name.clone());
                let export = if is_inherited(name) { "export it" } else { "export it under another name" };
                warnings.push(one_line(&format!(
                    "warning: other users can read the value of {name}, because it is stored with the job. To keep a \
                     secret private, {export}, and use --inherit-env instead"
                )));
            }
        }
        warnings
    }
}

fn looks_secret(name: &str, value: &str) -> bool {
    let name = name.to_ascii_uppercase();
    let last = name.rsplit('_').next().unwrap_or_default();
    let has_word = |words: &[&str]| name.split('_').any(|word| words.contains(&word));
    let is_generated = value.len() >= 8
        && !value.contains(char::is_whitespace)
        && value.contains(|c: char| c.is_ascii_digit())
        && value.contains(char::is_alphabetic);
    let is_switch = ["", "0", "1", "true", "false", "yes", "no"].iter().any(|word| value.eq_ignore_ascii_case(word));
    let is_ambiguous = AMBIGUOUS_WORDS.contains(&last) || has_word(&SECRET_WORDS) && !LOCATIONS.contains(&last);
    let has_secret_name = SECRET_WORDS.iter().any(|word| last.ends_with(word))
        || last == "KEY" && has_word(&KINDS_OF_KEY)
        || is_ambiguous && is_generated;
    let is_file = || value.contains(['/', '\\']) && Path::new(value).exists();
    has_secret_name && !is_switch && !is_file()
        || value.len() >= 30 && !value.contains('/') && TOKEN_PREFIXES.iter().any(|prefix| value.starts_with(prefix))
        || value.contains("PRIVATE KEY-----")
        || has_password_in_url(value)
}

fn has_password_in_url(value: &str) -> bool {
    let authority = value.split_once("://").and_then(|(_, rest)| rest.split('/').next());
    authority.and_then(|it| it.rsplit_once('@')).is_some_and(|(user, _)| user.contains(':'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_told_from_settings() {
        let secret = "HF_TOKEN=abc TOKEN=x PGPASSWORD=x db_password=x AWS_SECRET_ACCESS_KEY=/x WANDB_API_KEY=x \
            OPENAI_KEY=a1b2c3d4 TOKEN_RW=a1b2c3d4 \
            https_proxy=http://ana:x@proxy:3128 T=ghp_abcdefghijklmnopqrstuvwxyz0123";
        let harmless = "N=1 HF_TOKEN= MAX_TOKENS=100 TOKENIZERS_PARALLELISM=false HF_HUB_DISABLE_IMPLICIT_TOKEN=1 \
            TOKEN_FILE=t SORT_KEY=surname PASS=2 GOOGLE_TOKEN=./Cargo.toml https_proxy=http://proxy:3128/a:b@c \
            REPO=ssh://git@host/x MODEL=hf_small TOKEN_LIMIT=10000000 SECRET_NAME=project1";
        for (pairs, expected) in [(secret, true), (harmless, false)] {
            for (name, value) in pairs.split(' ').map(|pair| pair.split_once('=').unwrap()) {
                assert_eq!(looks_secret(name, value), expected, "{name}={value}");
            }
        }
    }

    #[test]
    fn each_variable_is_reported_once_with_advice_that_works_for_it() {
        let mut exposed = ExposedSecrets::default();
        let [other, own, value] = ["HF_TOKEN", "NODE_TOKEN", "hunter2"].map(str::to_owned);
        let warnings = exposed.warnings([(&other, &value), (&own, &value), (&other, &value)]);
        let [first, second] = &warnings[..] else { panic!("{warnings:?}") };
        assert!(first.contains("export it, and use --inherit-env") && !first.contains(&value), "{first}");
        assert!(second.contains("under another name"), "{second}");
    }
}
