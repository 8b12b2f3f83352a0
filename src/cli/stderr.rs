//! Replaces the standard library's macros for standard error, which panic if it is a closed pipe. A command must still
//! save its files and give its exit code then, as behind `2>&1 | head`.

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
