//! Follows a line as a shell reads it, far enough to tell what surrounds each character.

use std::collections::VecDeque;
use std::ops::Range;

use super::Shell;

/// What surrounds a character most closely.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Within {
    /// Commands: the line itself, or parentheses.
    Code,
    Backticks,
    Single,
    /// The `$'...'` of bash.
    Escapes,
    Double,
    /// `$(( ))` or `(( ))`.
    Arithmetic,
    Comment,
    /// A here-document in which the shell replaces variables.
    Document,
    /// A here-document whose delimiter has quotes.
    LiteralDocument,
}

impl Within {
    /// Whether commands can begin here.
    pub fn is_code(self) -> bool {
        matches!(self, Within::Code | Within::Backticks)
    }

    /// Whether operators have no meaning here.
    pub fn is_text(self) -> bool {
        !self.is_code() && self != Within::Arithmetic
    }
}

/// A here-document. The ranges are bytes of the line.
#[derive(Debug, Default)]
pub struct Document {
    /// The delimiter behind `<<`, with its quotes.
    pub opening: Range<usize>,
    pub body: Range<usize>,
    /// The line with the delimiter, without its line break. It is empty if there is none.
    pub closing: Range<usize>,
    pub is_literal: bool,
    delimiter: String,
    strips_tabs: bool,
}

/// A position in a line.
pub struct Reader<'a> {
    line: &'a str,
    shell: Shell,
    /// In bytes. The caller may move it past a placeholder.
    pub at: usize,
    open: Vec<Within>,
    /// Whether an escape character takes the meaning from the next character.
    pub(super) is_escaped: bool,
    /// The documents that begin after the next line break.
    announced: VecDeque<Document>,
    /// Those that are being read, each with the length of `open` outside it.
    begun: Vec<(Document, usize)>,
    /// Those that have ended.
    pub documents: Vec<Document>,
}

impl<'a> Reader<'a> {
    pub fn new(line: &'a str, shell: Shell) -> Reader<'a> {
        Reader {
            line,
            shell,
            at: 0,
            open: Vec::new(),
            is_escaped: false,
            announced: VecDeque::new(),
            begun: Vec::new(),
            documents: Vec::new(),
        }
    }

    /// What surrounds the next character.
    pub fn within(&self) -> Within {
        self.open.last().copied().unwrap_or(Within::Code)
    }

    /// The text before the position, and the rest. `None` at the end.
    pub fn look(&mut self) -> Option<(&'a str, &'a str)> {
        while let Some((document, depth)) = self.begun.pop_if(|(document, _)| document.body.end <= self.at) {
            self.at = self.at.max(document.closing.end);
            self.open.truncate(depth);
            self.documents.push(document);
        }
        Some(self.line.split_at(self.at)).filter(|(_, rest)| !rest.is_empty())
    }

    /// Reads one character.
    pub fn advance(&mut self) {
        use Within::{Arithmetic, Backticks, Code, Comment, Document, Double, Escapes, LiteralDocument, Single};

        let (before, rest) = self.line.split_at(self.at);
        let Some(letter) = rest.chars().next() else { return };
        self.at += letter.len_utf8();
        let within = self.within();
        let escape = self.shell.escape();
        let follows_dollar = before.ends_with('$') && !before.ends_with("\\$");
        match (within, letter) {
            _ if self.is_escaped => self.is_escaped = false,
            // `cmd.exe` has only double quotes, and no escapes within them.
            _ if self.shell == Shell::Cmd && letter != '"' && (within == Double || letter != escape) => {}
            (Comment | Code | Backticks, '\n') => {
                self.open.pop_if(|last| *last == Comment);
                self.begin_document();
            }
            (Code | Arithmetic, ')') | (Single | Escapes, '\'') | (Double, '"') | (Backticks, '`') => {
                _ = self.open.pop()
            }
            (Single | Comment | LiteralDocument, _) => {}
            _ if letter == escape => self.is_escaped = true,
            (Escapes, _) => {}
            (_, '(') if follows_dollar => self.open.push(Code),
            (_, '`') => self.open.push(Backticks),
            (Double | Document, _) => {}
            (_, '(') => {
                let opening = if self.shell == Shell::Bash { "(" } else { "$(" };
                self.open.push(if within == Arithmetic || before.ends_with(opening) { Arithmetic } else { Code });
            }
            (_, '\'') => self.open.push(if follows_dollar && self.shell == Shell::Bash { Escapes } else { Single }),
            (_, '"') => self.open.push(Double),
            (Code, '#') if begins_word(before) && !is_in_variable(before) => self.open.push(Comment),
            (Code | Backticks, '<') if rest.starts_with("<<") && !before.ends_with('<') => self.announce_document(),
            _ => {}
        }
    }

    /// Reads from the second `<` to the end of the delimiter, if there is one.
    fn announce_document(&mut self) {
        let rest = &self.line[self.at + 1..];
        let word = rest.strip_prefix('-').unwrap_or(rest).trim_start_matches([' ', '\t']);
        let mut document = Document { strips_tabs: rest.starts_with('-'), ..Document::default() };
        let mut quote = None;
        let mut length = word.len();
        let mut letters = word.char_indices();
        while let Some((at, letter)) = letters.next() {
            match (quote, letter) {
                _ if quote == Some(letter) => quote = None,
                (None, '\'' | '"') => quote = Some(letter),
                (None, '\\') => document.delimiter.extend(letters.next().map(|(_, next)| next)),
                (None, _) if " \t\n;&|<>()`".contains(letter) => {
                    length = at;
                    break;
                }
                _ => document.delimiter.push(letter),
            }
        }
        if length > 0 {
            let start = self.line.len() - word.len();
            self.at = start + length;
            let is_literal = document.delimiter.len() != length;
            self.announced.push_back(Document { opening: start..self.at, is_literal, ..document });
        }
    }

    fn begin_document(&mut self) {
        let Some(mut document) = self.announced.pop_front() else { return };
        document.closing = self.line.len()..self.line.len();
        let mut start = self.at;
        for line in self.line[self.at..].split('\n') {
            if line.trim_start_matches(|letter| document.strips_tabs && letter == '\t') == document.delimiter {
                document.closing = start..start + line.len();
                break;
            }
            start += line.len() + 1;
        }
        document.body = self.at..document.closing.start;
        let depth = self.open.len();
        self.open.push(if document.is_literal { Within::LiteralDocument } else { Within::Document });
        self.begun.push((document, depth));
    }
}

/// Whether a new word begins after this code.
pub(super) fn begins_word(before: &str) -> bool {
    let earlier = before.strip_suffix([' ', '\t', '\n', ';', '&', '|', '(', '`']);
    before.is_empty() || earlier.is_some_and(|earlier| !earlier.ends_with('\\'))
}

/// Whether the name of a variable may contain this character.
pub fn is_in_name(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || letter == '_'
}

fn is_in_variable(before: &str) -> bool {
    before.rsplit_once("${").is_some_and(|(_, inside)| !inside.contains('}'))
}

#[cfg(test)]
mod tests {
    use super::Within::{Arithmetic, Backticks, Code, Comment, Double, Escapes, LiteralDocument, Single};
    use super::*;

    /// What surrounds each `@`.
    fn surroundings(shell: Shell, line: &str) -> Vec<Within> {
        let mut reader = Reader::new(line, shell);
        let mut found = Vec::new();
        while let Some((_, rest)) = reader.look() {
            if rest.starts_with('@') {
                found.push(reader.within());
            }
            reader.advance();
        }
        found
    }

    #[test]
    fn quotes_substitutions_and_comments_nest() {
        let found = surroundings(Shell::Sh, r#"'@' "@ $(a @) `@`" $((@)) \'@ # '@"#);
        assert_eq!(found, [Single, Double, Code, Backticks, Arithmetic, Code, Comment]);
    }

    #[test]
    fn a_here_document_ends_at_its_delimiter() {
        let found = surroundings(Shell::Sh, "a <<X @\n'@\nX\nb <<'Y'\n$(@\nY\n@");
        assert_eq!(found, [Code, Within::Document, LiteralDocument, Code]);
    }

    #[test]
    fn each_shell_has_its_own_quotes() {
        let found = Shell::ALL.map(|shell| surroundings(shell, r#"$'@' "@""#));
        assert_eq!(found, [[Single, Double], [Escapes, Double], [Code, Double]]);
    }
}
