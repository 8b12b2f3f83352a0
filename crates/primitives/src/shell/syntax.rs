//! A minimal shell lexer that tracks the context (quotes, comment, here-document) of each character in a command line.

use std::collections::VecDeque;
use std::ops::Range;

use super::Shell;

/// The innermost syntactic construct around a character.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyntaxContext {
    /// Ordinary shell code, at the top level or in parentheses.
    Code,
    Backticks,
    SingleQuotes,
    /// The `$'...'` of bash.
    AnsiCQuotes,
    DoubleQuotes,
    /// `$(( ))` or `(( ))`.
    Arithmetic,
    Comment,
    /// A here-document in which the shell replaces variables.
    HereDoc,
    /// A here-document whose delimiter has quotes.
    LiteralHereDoc,
}

impl SyntaxContext {
    /// Whether commands can begin here.
    pub fn is_code(self) -> bool {
        matches!(self, SyntaxContext::Code | SyntaxContext::Backticks)
    }

    /// Whether operators are literal text in this context.
    pub fn is_text(self) -> bool {
        !self.is_code() && self != SyntaxContext::Arithmetic
    }
}

/// A here-document. The ranges are byte offsets into the command line.
#[derive(Debug, Default)]
pub struct HereDoc {
    /// The delimiter after `<<`, including its quotes.
    pub opening: Range<usize>,
    pub body: Range<usize>,
    /// The closing delimiter line, without its line break. Empty if the here-document is unterminated.
    pub closing: Range<usize>,
    pub is_literal: bool,
    delimiter: String,
    strips_tabs: bool,
}

/// A cursor over a command line that tracks the syntactic context.
pub struct ShellLexer<'a> {
    line: &'a str,
    shell: Shell,
    /// The byte offset of the cursor. The caller may move it past a placeholder.
    pub at: usize,
    open: Vec<SyntaxContext>,
    /// Whether the next character is escaped.
    pub(super) is_escaped: bool,
    /// The here-documents that begin after the next line break.
    pending_docs: VecDeque<HereDoc>,
    /// The here-documents being read, each with the length that the `open` stack had before it began.
    open_docs: Vec<(HereDoc, usize)>,
    /// The here-documents that have ended.
    pub documents: Vec<HereDoc>,
}

impl<'a> ShellLexer<'a> {
    pub fn new(line: &'a str, shell: Shell) -> ShellLexer<'a> {
        ShellLexer {
            line,
            shell,
            at: 0,
            open: Vec::new(),
            is_escaped: false,
            pending_docs: VecDeque::new(),
            open_docs: Vec::new(),
            documents: Vec::new(),
        }
    }

    /// The context of the next character.
    pub fn context(&self) -> SyntaxContext {
        self.open.last().copied().unwrap_or(SyntaxContext::Code)
    }

    /// Returns the text before and after the cursor, or `None` at the end.
    pub fn peek(&mut self) -> Option<(&'a str, &'a str)> {
        while let Some((document, depth)) = self.open_docs.pop_if(|(document, _)| document.body.end <= self.at) {
            self.at = self.at.max(document.closing.end);
            self.open.truncate(depth);
            self.documents.push(document);
        }
        Some(self.line.split_at(self.at)).filter(|(_, rest)| !rest.is_empty())
    }

    /// Reads one character.
    pub fn advance(&mut self) {
        use SyntaxContext::{
            AnsiCQuotes, Arithmetic, Backticks, Code, Comment, DoubleQuotes, HereDoc, LiteralHereDoc, SingleQuotes,
        };

        let (before, rest) = self.line.split_at(self.at);
        let Some(ch) = rest.chars().next() else { return };
        self.at += ch.len_utf8();
        let context = self.context();
        let escape = self.shell.escape();
        let follows_dollar = before.ends_with('$') && !before.ends_with("\\$");
        match (context, ch) {
            _ if self.is_escaped => self.is_escaped = false,
            // `cmd.exe` has only double quotes, and no escapes within them.
            _ if self.shell == Shell::Cmd && ch != '"' && (context == DoubleQuotes || ch != escape) => {}
            (Comment | Code | Backticks, '\n') => {
                self.open.pop_if(|last| *last == Comment);
                self.begin_heredoc();
            }
            (Code | Arithmetic, ')') | (SingleQuotes | AnsiCQuotes, '\'') | (DoubleQuotes, '"') | (Backticks, '`') => {
                _ = self.open.pop()
            }
            (SingleQuotes | Comment | LiteralHereDoc, _) => {}
            _ if ch == escape => self.is_escaped = true,
            (AnsiCQuotes, _) => {}
            (_, '(') if follows_dollar => self.open.push(Code),
            (_, '`') => self.open.push(Backticks),
            (DoubleQuotes | HereDoc, _) => {}
            (_, '(') => {
                let opening = if self.shell == Shell::Bash { "(" } else { "$(" };
                self.open.push(if context == Arithmetic || before.ends_with(opening) { Arithmetic } else { Code });
            }
            (_, '\'') => {
                self.open.push(if follows_dollar && self.shell == Shell::Bash { AnsiCQuotes } else { SingleQuotes })
            }
            (_, '"') => self.open.push(DoubleQuotes),
            (Code, '#') if begins_word(before) && !is_in_variable(before) => self.open.push(Comment),
            (Code | Backticks, '<') if rest.starts_with("<<") && !before.ends_with('<') => {
                self.read_heredoc_delimiter()
            }
            _ => {}
        }
    }

    /// Reads from the second `<` to the end of the delimiter, if there is one.
    fn read_heredoc_delimiter(&mut self) {
        let rest = &self.line[self.at + 1..];
        let word = rest.strip_prefix('-').unwrap_or(rest).trim_start_matches([' ', '\t']);
        let mut document = HereDoc { strips_tabs: rest.starts_with('-'), ..HereDoc::default() };
        let mut quote = None;
        let mut length = word.len();
        let mut chars = word.char_indices();
        while let Some((at, ch)) = chars.next() {
            match (quote, ch) {
                _ if quote == Some(ch) => quote = None,
                (None, '\'' | '"') => quote = Some(ch),
                (None, '\\') => document.delimiter.extend(chars.next().map(|(_, next)| next)),
                (None, _) if " \t\n;&|<>()`".contains(ch) => {
                    length = at;
                    break;
                }
                _ => document.delimiter.push(ch),
            }
        }
        if length > 0 {
            let start = self.line.len() - word.len();
            self.at = start + length;
            let is_literal = document.delimiter.len() != length;
            self.pending_docs.push_back(HereDoc { opening: start..self.at, is_literal, ..document });
        }
    }

    fn begin_heredoc(&mut self) {
        let Some(mut document) = self.pending_docs.pop_front() else { return };
        document.closing = self.line.len()..self.line.len();
        let mut start = self.at;
        for line in self.line[self.at..].split('\n') {
            if line.trim_start_matches(|ch| document.strips_tabs && ch == '\t') == document.delimiter {
                document.closing = start..start + line.len();
                break;
            }
            start += line.len() + 1;
        }
        document.body = self.at..document.closing.start;
        let depth = self.open.len();
        self.open.push(if document.is_literal { SyntaxContext::LiteralHereDoc } else { SyntaxContext::HereDoc });
        self.open_docs.push((document, depth));
    }
}

/// Whether a new word starts right after the text `before`.
fn begins_word(before: &str) -> bool {
    let earlier = before.strip_suffix([' ', '\t', '\n', ';', '&', '|', '(', '`']);
    before.is_empty() || earlier.is_some_and(|earlier| !earlier.ends_with('\\'))
}

/// Whether the name of a variable may contain this character.
pub fn is_name_char(ch: char) -> bool {
    ch.is_ascii_alphanumeric() || ch == '_'
}

/// The start of `text`, up to the first character that the name of a variable may not contain.
pub(super) fn first_name(text: &str) -> &str {
    text.split(|ch| !is_name_char(ch)).next().unwrap_or_default()
}

fn is_in_variable(before: &str) -> bool {
    before.rsplit_once("${").is_some_and(|(_, inside)| !inside.contains('}'))
}

#[cfg(test)]
mod tests {
    use super::SyntaxContext::{
        AnsiCQuotes, Arithmetic, Backticks, Code, Comment, DoubleQuotes, LiteralHereDoc, SingleQuotes,
    };
    use super::*;

    /// The context of each `@` in the line.
    fn contexts(shell: Shell, line: &str) -> Vec<SyntaxContext> {
        let mut lexer = ShellLexer::new(line, shell);
        let mut found = Vec::new();
        while let Some((_, rest)) = lexer.peek() {
            if rest.starts_with('@') {
                found.push(lexer.context());
            }
            lexer.advance();
        }
        found
    }

    #[test]
    fn quotes_substitutions_and_comments_nest() {
        let found = contexts(Shell::Sh, r#"'@' "@ $(a @) `@`" $((@)) \'@ # '@"#);
        assert_eq!(found, [SingleQuotes, DoubleQuotes, Code, Backticks, Arithmetic, Code, Comment]);
    }

    #[test]
    fn a_here_document_ends_at_its_delimiter() {
        let found = contexts(Shell::Sh, "a <<X @\n'@\nX\nb <<'Y'\n$(@\nY\n@");
        assert_eq!(found, [Code, SyntaxContext::HereDoc, LiteralHereDoc, Code]);
    }

    #[test]
    fn each_shell_has_its_own_quotes() {
        let found = Shell::ALL.map(|shell| contexts(shell, r#"$'@' "@""#));
        assert_eq!(found, [[SingleQuotes, DoubleQuotes], [AnsiCQuotes, DoubleQuotes], [Code, DoubleQuotes]]);
    }
}
