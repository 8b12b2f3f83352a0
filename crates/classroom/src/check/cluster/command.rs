//! The command line that starts one node, and its placeholders.
//!
//! The values are ports and addresses, which mean nothing to a shell, so they are inserted as text.

use std::fmt;
use std::net::SocketAddr;
use std::process::Command;
use std::str::FromStr;

use mutirao_wire::InvalidInput;
use mutirao_wire::shell::{Shell, is_name_char};

const PORT: &str = "{port}";
const PEER: &str = "{peer}";
const PEERS: &str = "{peers}";
const QUOTES: [char; 2] = ['\'', '"'];

/// A shell command line that has `{port}`, and `{peers}` or `{peer}`.
#[derive(Clone, Debug)]
pub struct StartCommand(String);

impl FromStr for StartCommand {
    type Err = InvalidInput;

    fn from_str(line: &str) -> Result<StartCommand, InvalidInput> {
        let mut placeholders =
            line.match_indices('{').filter(|(at, _)| !line[..*at].ends_with('$')).filter_map(|(at, _)| {
                let name = line[at + 1..].split_once('}')?.0;
                (!name.is_empty() && name.chars().all(is_name_char)).then(|| &line[at..at + name.len() + 2])
            });
        if let Some(unknown) = placeholders.find(|found| ![PORT, PEER, PEERS].contains(found)) {
            return Err(format!("{unknown} is unknown; expected {PORT}, {PEERS} or {PEER}").into());
        }
        let missing = match (line.contains(PORT), line.contains(PEERS) || line.contains(PEER)) {
            (true, true) => return Ok(StartCommand(line.to_owned())),
            (false, _) => "{port}, where each node must listen",
            (true, false) => "{peers}, the addresses of the other nodes",
        };
        Err(format!("it lacks {missing}; expected one quoted command, such as 'python3 bully.py {PORT} {PEERS}'")
            .into())
    }
}

impl fmt::Display for StartCommand {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0)
    }
}

impl StartCommand {
    /// The command line of the node that listens on `port`.
    pub(super) fn line(&self, port: u16, peers: &[SocketAddr]) -> String {
        let peers = Vec::from_iter(peers.iter().map(SocketAddr::to_string));
        let line = self.0.replace(PORT, &port.to_string());
        let expand = |piece: &str| {
            let word = without_outer_syntax(piece);
            // In `--peers={peers}`, spaces would leave the option with only the first address.
            let is_attached =
                word.split(PEERS).next().is_some_and(|before| !before.is_empty() && !before.ends_with(QUOTES));
            let filled = word.replace(PEERS, &peers.join(if is_attached { "," } else { " " }));
            let copies = Vec::from_iter(peers.iter().map(|peer| filled.replace(PEER, peer)));
            piece.replacen(word, &if word.contains(PEER) { copies.join(" ") } else { filled }, 1)
        };
        line.split_inclusive(char::is_whitespace).map(expand).collect()
    }

    /// An option that precedes the word `{peer}`, and so is not repeated with it.
    pub(super) fn unrepeated_option(&self) -> Option<&str> {
        let words = Vec::from_iter(self.0.split_whitespace().map(without_outer_syntax));
        words.windows(2).find(|pair| pair[0].starts_with('-') && pair[1] == PEER).map(|pair| pair[0])
    }
}

/// The word in a piece of the line, without the quote of a longer string that it begins or ends.
fn without_outer_syntax(piece: &str) -> &str {
    let word = piece.trim_end().trim_end_matches(';');
    word.trim_matches(|letter| QUOTES.contains(&letter) && word.matches(letter).count() % 2 == 1)
}

/// Runs `line` in this system's shell.
pub(super) fn in_shell(line: &str) -> Command {
    let words = if cfg!(windows) { Shell::Cmd } else { Shell::Sh }.words();
    let mut command = Command::new(words[0]);
    command.args(&words[1..]).arg(line);
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_become_the_words_that_the_program_expects() {
        let peers = ["127.0.0.1:2", "127.0.0.1:3"].map(|address| address.parse().unwrap());
        for (given, expected) in [
            ("bully {port}  {peers}", "bully 1  A B"),
            ("node --port {port} --peer={peer} -v", "node --port 1 --peer=A --peer=B -v"),
            ("a {port} '--peer={peer}' {peer}", "a 1 '--peer=A' '--peer=B' A B"),
            ("sh -c 'a {port} -p{peer}'; b", "sh -c 'a 1 -pA -pB'; b"),
            ("PORT={port} PEERS={peers} a ${HOME}/{port}.db", "PORT=1 PEERS=A,B a ${HOME}/1.db"),
            (r#"PEERS="{peers}" a {port} '{"x":1}'"#, r#"PEERS="A B" a 1 '{"x":1}'"#),
        ] {
            let line = given.parse::<StartCommand>().unwrap().line(1, &peers);
            assert_eq!(line.replace("127.0.0.1:2", "A").replace("127.0.0.1:3", "B"), expected);
        }
    }

    #[test]
    fn a_missing_or_unknown_placeholder_is_named() {
        for (given, expected) in
            [("a {peers}", "it lacks {port}"), ("a {port}", "it lacks {peers}"), ("a {port} {peers} {id}", "{id} is")]
        {
            let error = given.parse::<StartCommand>().unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
