//! The options `--encoding` and `--line-ends`.
//!
//! They reach the workers as arguments of the job, because a new field would change the format of the
//! coordinator's commands.

use clap::ValueEnum;
use encoding_rs::Encoding;

use crate::job::Arguments;

const ENCODING: &str = "input.encoding";
const LINE_ENDS: &str = "input.line-ends";

/// How the inputs of a job are read.
#[derive(Copy, Clone, Debug, Default, clap::Args)]
pub(crate) struct TextOptions {
    /// The encoding of all inputs that have no byte order mark, such as utf-8, windows-1250 or
    /// shift_jis [default: utf-8, without zero bytes]
    #[arg(long, value_name = "NAME", value_parser = encoding)]
    pub(super) encoding: Option<&'static Encoding>,
    /// The line ends of all inputs [default: lf, but a file with only carriage returns is refused]
    #[arg(long, value_enum, value_name = "KIND")]
    pub(super) line_ends: Option<LineEnds>,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum LineEnds {
    /// A line feed, with or without a carriage return before it, as on Unix and Windows
    #[value(alias = "crlf")]
    Lf,
    /// Also a carriage return alone, as on old Macs
    Cr,
}

impl TextOptions {
    /// Reads the options from the arguments of a job.
    pub(crate) fn of(arguments: &Arguments) -> Result<TextOptions, String> {
        let line_ends = |name: &String| LineEnds::from_str(name, true);
        Ok(TextOptions {
            encoding: arguments.get(ENCODING).map(|name| encoding(name)).transpose()?,
            line_ends: arguments.get(LINE_ENDS).map(line_ends).transpose()?,
        })
    }

    pub(crate) fn add_to(self, arguments: &mut Arguments) {
        if let Some(encoding) = self.encoding {
            arguments.insert(ENCODING.to_owned(), encoding.name().to_owned());
        }
        if let Some(kind) = self.line_ends.and_then(|kind| kind.to_possible_value()) {
            arguments.insert(LINE_ENDS.to_owned(), kind.get_name().to_owned());
        }
    }

    /// Whether an argument with this name holds one of the options.
    pub(crate) fn is_argument(name: &str) -> bool {
        [ENCODING, LINE_ENDS].contains(&name)
    }
}

fn encoding(name: &str) -> Result<&'static Encoding, String> {
    Encoding::for_label_no_replacement(name.as_bytes()).ok_or_else(|| {
        "expected an encoding that browsers know, such as utf-8, windows-1250 or shift_jis; convert any other with iconv"
            .to_owned()
    })
}
