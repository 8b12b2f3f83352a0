//! Finds message boundaries in input that is not simply one object per line, and skips the bytes between messages.
//!
//! A message is one object. It may span several lines, and the next one may follow without a newline. The scan skips a
//! UTF-8 byte order mark, NULs, and a length before an object, in digits or in binary (`DataOutputStream.writeUTF`,
//! `struct.pack`).
//!
//! An array is kept together like an object, so that it is refused once rather than line by line. Input that cannot be
//! JSON ends at its newline. Later lines are dropped if they can only be its continuation.
//!
//! The scan looks only at brackets, strings and the first byte of each line. The parser decides whether an object is
//! well-formed.

use std::time::Duration;

use super::is_blank;
use crate::limits::{OBJECT_PAUSE, SILENCE_ENDS_LINE};

/// What to do with the next byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ScanStep {
    /// The byte belongs to the current line.
    Take,
    /// Discard the byte and everything buffered before it.
    Drop,
    /// The byte starts a line. Discard everything buffered before it.
    StartLine,
    /// The line has ended before the byte, which may begin the next line.
    EndBefore,
    /// The byte ends the line, but is not part of it.
    EndAfter,
}

/// The state of the byte-by-byte scan of the current line.
// Every connection has a scanner, so it is kept to eight bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Scanner {
    state: ScanState,
    /// The number of open brackets. In `ScanState::Bom` and `ScanState::Length`, the number of bytes read.
    depth: u8,
    /// The last non-whitespace byte outside strings.
    last: u8,
    /// Whether the next byte is on the same line as `last`, or on a later one.
    position: LinePosition,
    extent: LineExtent,
    kind: ObjectKind,
    /// A bit stack of the open brackets: 1 for an array, 0 for an object. The lowest bit is the innermost bracket.
    arrays: u16,
}

/// Special cases in scanning the current JSON object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ObjectKind {
    Plain,
    /// The object's first key starts with a lower-case letter, as in messages of the protocol's envelope format. If one
    /// of its lines ends with a colon and the next starts with `{`, the object is treated as truncated, and that `{`
    /// starts a new message.
    Envelope,
    /// The nesting has exceeded the width of `arrays`, so that field is no longer valid.
    Deep,
}

/// Whether the current message is expected to end at the next newline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LineExtent {
    /// The next newline probably ends the message.
    SingleLine,
    /// The text up to the next newline has failed to parse as JSON, and is being scanned again, byte by byte.
    Rescan,
    /// A newline has occurred inside the brackets.
    MultiLine,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ScanState {
    /// No byte has been read yet.
    Start,
    /// The first bytes of a byte order mark.
    Bom,
    /// Decimal digits, which may be a length prefix before a JSON object.
    Digits,
    /// A single unrecognised byte, which may start a binary length prefix.
    OtherByte,
    /// Bytes that may be a binary length prefix before a JSON object.
    Length,
    /// A `{` after a binary length prefix. It either opens the object or is the last byte of the prefix.
    Brace,
    /// Inside brackets, but outside strings.
    Inside,
    /// Inside a string.
    InString,
    /// Inside a string, after a backslash.
    Escape,
    /// All brackets are closed.
    Complete,
    /// The line has brackets, but is not JSON.
    Broken,
    /// The line has no brackets, or has other text after them.
    Other,
    /// At the start of a line that may continue rejected input.
    Discard,
    /// Inside a line that continues rejected input.
    DiscardLine,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LinePosition {
    /// On the same line.
    SameLine,
    /// At the beginning of a later line.
    LineStart,
    /// On a later line, after whitespace.
    Indented,
}

/// The maximum size of a binary length prefix before a message, in bytes.
const LENGTH_BYTES: u8 = 8;

/// Maximum number of brackets that may be open. The parser accepts 128.
const MAX_DEPTH: u8 = 200;

impl Scanner {
    pub(super) const START: Scanner = Scanner {
        state: ScanState::Start,
        depth: 0,
        last: 0,
        position: LinePosition::SameLine,
        extent: LineExtent::SingleLine,
        kind: ObjectKind::Plain,
        arrays: 0,
    };

    /// Like [`Scanner::START`], for a line that has already failed to parse as JSON.
    pub(super) const RESCAN: Scanner = Scanner { extent: LineExtent::Rescan, ..Scanner::START };

    /// Whether the scanner is in its initial state: it has read no byte, and is not about to rescan a line that failed
    /// to parse.
    #[inline]
    pub(super) fn is_fresh(&self) -> bool {
        self.state == ScanState::Start && self.extent == LineExtent::SingleLine
    }

    /// Whether the next newline is likely to end an ordinary single-line message.
    #[inline]
    pub(super) fn may_be_single_line(&self) -> bool {
        let is_usual = matches!(
            self.state,
            ScanState::Start | ScanState::Inside | ScanState::InString | ScanState::Escape | ScanState::Complete
        );
        is_usual && self.extent == LineExtent::SingleLine
    }

    /// The idle time after which the current line ends. `None` if the line must wait for more bytes.
    pub(super) fn idle_timeout(&self) -> Option<Duration> {
        match self.state {
            ScanState::Start => None,
            ScanState::Brace | ScanState::Inside | ScanState::InString | ScanState::Escape => {
                (self.extent == LineExtent::MultiLine).then_some(OBJECT_PAUSE)
            }
            ScanState::Complete | ScanState::Broken | ScanState::OtherByte | ScanState::Other => {
                Some(SILENCE_ENDS_LINE)
            }
            ScanState::Bom | ScanState::Digits | ScanState::Length | ScanState::Discard | ScanState::DiscardLine => {
                Some(OBJECT_PAUSE)
            }
        }
    }

    /// Ends the buffered input after an idle timeout or at the end of the stream. Returns true if that input must be
    /// passed on as a line, and false if it must be discarded.
    pub(super) fn end(&mut self) -> bool {
        let ended = std::mem::replace(self, Scanner::START);
        match ended.state {
            ScanState::Complete => true,
            ScanState::Start | ScanState::Discard | ScanState::DiscardLine | ScanState::Bom => false,
            ScanState::Length if ended.last == 0 => false,
            _ => {
                self.state = ScanState::Discard;
                true
            }
        }
    }

    /// Advances the scanner by one byte, and returns what to do with that byte.
    pub(super) fn step(&mut self, byte: u8) -> ScanStep {
        match self.state {
            ScanState::Start => self.step_start(byte),
            ScanState::Bom => match (self.depth, byte) {
                (1, 0xbb) => self.transition(ScanState::Bom, 2),
                (2, 0xbf) => self.restart(ScanStep::Drop),
                _ => self.step_other(byte),
            },
            ScanState::Digits => match byte {
                b'0'..=b'9' | b' ' | b'\t' | b'\r' | b':' => ScanStep::Take,
                b'{' => self.begin_value(byte, ScanState::Inside),
                0 => self.printable_length_prefix(),
                _ => self.step_other(byte),
            },
            ScanState::OtherByte if byte == 0 => self.printable_length_prefix(),
            ScanState::OtherByte | ScanState::Other => self.step_other(byte),
            ScanState::Length => self.step_length(byte),
            ScanState::Brace if byte == b'{' => ScanStep::StartLine,
            ScanState::Brace => {
                self.state = ScanState::Inside;
                self.step_inside(byte)
            }
            ScanState::Inside => self.step_inside(byte),
            ScanState::InString | ScanState::Escape if byte == b'\n' => self.step_broken(byte),
            ScanState::InString => {
                if std::mem::replace(&mut self.last, b'"') == b'{' && self.depth == 1 && byte.is_ascii_lowercase() {
                    self.kind = ObjectKind::Envelope;
                }
                match byte {
                    b'"' => self.state = ScanState::Inside,
                    b'\\' => self.state = ScanState::Escape,
                    _ => {}
                }
                ScanStep::Take
            }
            ScanState::Escape => {
                self.state = ScanState::InString;
                ScanStep::Take
            }
            ScanState::Complete => match byte {
                b'\n' => self.restart(ScanStep::EndAfter),
                byte if is_blank(byte) => ScanStep::Take,
                // Another object follows, or a prefix of one (a length or a byte order mark).
                b'{' | b'0'..=b'9' | 0..0x20 | 0xef => {
                    *self = Scanner { extent: self.extent, ..Scanner::START };
                    ScanStep::EndBefore
                }
                _ => self.step_other(byte),
            },
            ScanState::Broken => self.step_broken(byte),
            ScanState::Discard => match byte {
                b'\n' | b'\r' | 0 => ScanStep::Drop,
                b'{' | b'[' | 0xef => {
                    *self = Scanner::START;
                    self.step_start(byte)
                }
                _ => {
                    self.state = ScanState::DiscardLine;
                    ScanStep::Drop
                }
            },
            ScanState::DiscardLine => {
                if byte == b'\n' {
                    self.state = ScanState::Discard;
                }
                ScanStep::Drop
            }
        }
    }

    fn transition(&mut self, state: ScanState, depth: u8) -> ScanStep {
        self.state = state;
        self.depth = depth;
        ScanStep::Take
    }

    /// Treats the bytes read so far as the start of a binary length, even though the first is a printable character.
    fn printable_length_prefix(&mut self) -> ScanStep {
        self.last = b'0';
        self.transition(ScanState::Length, 2)
    }

    fn restart(&mut self, step: ScanStep) -> ScanStep {
        *self = Scanner::START;
        step
    }

    fn step_start(&mut self, byte: u8) -> ScanStep {
        match byte {
            b'\n' => self.restart(ScanStep::Drop),
            byte if is_blank(byte) => ScanStep::Drop,
            b'{' | b'[' => self.begin_value(byte, ScanState::Inside),
            0xef => self.transition(ScanState::Bom, 1),
            // A TLS alert or handshake record begins with one of these bytes, so do not take them for a length prefix.
            0x15 | 0x16 => self.transition(ScanState::Other, 0),
            0..0x20 => self.transition(ScanState::Length, 1),
            b'0'..=b'9' => self.transition(ScanState::Digits, 0),
            // These bytes never occur in UTF-8, but start a UTF-16 byte order mark, so the rest is not UTF-8 either.
            0xfe | 0xff => self.transition(ScanState::Broken, 1),
            _ => self.transition(ScanState::OtherByte, 0),
        }
    }

    /// Handles the first bracket of a line.
    fn begin_value(&mut self, bracket: u8, state: ScanState) -> ScanStep {
        *self = Scanner { state, extent: self.extent, ..Scanner::START };
        self.open(bracket);
        ScanStep::StartLine
    }

    fn open(&mut self, bracket: u8) {
        self.depth += 1;
        if u32::from(self.depth) > u16::BITS {
            self.kind = ObjectKind::Deep;
        }
        self.arrays = self.arrays << 1 | u16::from(bracket == b'[');
        self.last = bracket;
    }

    /// Handles a byte of a possible binary length prefix. `last` stays 0 until one of its bytes is printable.
    fn step_length(&mut self, byte: u8) -> ScanStep {
        match byte {
            b'{' => return self.begin_value(byte, ScanState::Brace),
            b'\n' if self.last == 0 => return self.restart(ScanStep::Drop),
            _ if byte == b'\n' || self.depth == LENGTH_BYTES => return self.step_other(byte),
            0..0x20 => {}
            _ => self.last = byte,
        }
        self.depth += 1;
        ScanStep::Take
    }

    fn step_inside(&mut self, byte: u8) -> ScanStep {
        if byte == b'\n' {
            self.position = LinePosition::LineStart;
            self.extent = LineExtent::MultiLine;
            return ScanStep::Take;
        }
        if is_blank(byte) {
            if self.position == LinePosition::LineStart && byte != b'\r' {
                self.position = LinePosition::Indented;
            }
            return ScanStep::Take;
        }
        let position = std::mem::replace(&mut self.position, LinePosition::SameLine);
        let is_truncated =
            (self.kind, self.last, position, byte) == (ObjectKind::Envelope, b':', LinePosition::LineStart, b'{');
        if is_truncated || (position != LinePosition::SameLine && !self.can_continue_with(byte)) {
            // The previous message was never closed, and this byte starts the next one.
            if position == LinePosition::LineStart && matches!(byte, b'{' | b'[') {
                return self.restart(ScanStep::EndBefore);
            }
            return self.step_broken(byte);
        }
        match byte {
            b'"' => self.state = ScanState::InString,
            b'{' | b'[' if self.depth < MAX_DEPTH => self.open(byte),
            b'}' | b']' if self.kind == ObjectKind::Deep || (self.arrays & 1 == 1) == (byte == b']') => {
                self.depth -= 1;
                self.arrays >>= 1;
                self.last = byte;
                if self.depth == 0 {
                    self.state = ScanState::Complete;
                }
            }
            b',' | b':' | b'0'..=b'9' | b'-' | b'+' | b'.' | b'a'..=b'z' | b'E' => self.last = byte,
            _ => return self.step_broken(byte),
        }
        ScanStep::Take
    }

    /// Whether `byte` can follow `last` at the beginning of a new line, while brackets are open.
    fn can_continue_with(&self, byte: u8) -> bool {
        let is_value = matches!(byte, b'"' | b'{' | b'[' | b'-' | b'0'..=b'9' | b't' | b'f' | b'n');
        match self.last {
            b'{' => matches!(byte, b'"' | b'}'),
            b'[' => is_value || byte == b']',
            b',' if self.kind != ObjectKind::Deep && self.arrays & 1 == 0 => byte == b'"',
            b',' | b':' => is_value,
            _ => matches!(byte, b',' | b':' | b'}' | b']'),
        }
    }

    /// Handles a byte of a line that has brackets but is not JSON. The line ends at its newline.
    ///
    /// If brackets are still open at the newline, the following lines may continue the invalid message.
    fn step_broken(&mut self, byte: u8) -> ScanStep {
        self.state = ScanState::Broken;
        match byte {
            b'\n' => {
                let state = if self.depth > 0 { ScanState::Discard } else { ScanState::Start };
                *self = Scanner { state, ..Scanner::START };
                return ScanStep::EndAfter;
            }
            b'{' | b'[' => self.depth = self.depth.saturating_add(1),
            b'}' | b']' => self.depth = self.depth.saturating_sub(1),
            _ => {}
        }
        ScanStep::Take
    }

    fn step_other(&mut self, byte: u8) -> ScanStep {
        self.state = ScanState::Other;
        if byte == b'\n' { self.restart(ScanStep::EndAfter) } else { ScanStep::Take }
    }
}
