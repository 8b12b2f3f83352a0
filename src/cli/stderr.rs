//! Non-panicking replacements for `eprint!` and `eprintln!`. The standard macros panic on a closed pipe, as with
//! `2>&1 | head`, but a command must still save its files and return its exit code.

macro_rules! eprint {
    ($($text:tt)*) => {{
        let _: std::io::Result<()> = std::io::Write::write_fmt(&mut std::io::stderr(), format_args!($($text)*));
    }};
}

macro_rules! eprintln {
    ($($text:tt)*) => {
        eprint!("{}\n", format_args!($($text)*))
    };
}

/// Whether standard error is a terminal. Unit tests always get the piped format, wherever they run.
pub(super) fn is_terminal() -> bool {
    !cfg!(test) && std::io::IsTerminal::is_terminal(&std::io::stderr())
}
