//! Estimates the worst-case cost of an untrusted regular expression, before it is compiled.
//!
//! The main measure is the number of *positions*: the pattern's length with counted repetitions
//! written out. [`Shape::of`] scans the pattern once. It counts a position for each *atom* (a
//! character, class or escape), and multiplies at each counted repetition. For example, `a{3}` has
//! 4 positions: three copies of the atom, and the operator.

/// The properties of a pattern that decide its cost. Where the syntax is ambiguous, they are
/// overestimated.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Shape {
    /// The number of characters, classes and operators after counted repetitions are written out.
    pub(super) positions: usize,
    /// Whether it is anchored and has at most one repetition, so that a search is in few states at
    /// a time.
    pub(super) is_sequential: bool,
    /// Whether it may have look-around or a backreference.
    pub(super) backtracks: bool,
    /// Whether it may have subroutine calls, comments or other syntax that `positions` does not
    /// account for.
    pub(super) has_extensions: bool,
    /// The number of classes that may be case-insensitive.
    pub(super) folded_classes: usize,
}

impl Shape {
    pub(super) fn of(text: &str) -> Self {
        let mut scanner = Scanner {
            rest: text.as_bytes(),
            ..Scanner::default()
        };
        while let Some(&byte) = scanner.rest.split_off_first() {
            scanner.token(byte);
        }

        let mut shape = scanner.shape;
        shape.is_sequential =
            text.starts_with('^') && !text.contains(['(', '|']) && scanner.repetitions <= 1;

        // The count is unreliable for unknown syntax, so assume the worst. If the pattern also
        // backtracks, the caller rejects it instead.
        if shape.has_extensions && !shape.backtracks {
            shape.positions = usize::MAX;
        }

        // Any inline flag may turn on case folding, so count everything that can start a class.
        if scanner.has_flags {
            let starts = ["[", r"\p", r"\P", "&&", "--", "~~"].iter();
            shape.folded_classes = starts.map(|start| text.matches(start).count()).sum();
        }
        shape
    }
}

/// The state of a single pass over a pattern's bytes.
#[derive(Default)]
struct Scanner<'a> {
    rest: &'a [u8],
    shape: Shape,
    /// The positions of the expression to which a repetition would apply.
    operand: usize,
    /// The positions before each open group.
    groups: Vec<usize>,
    repetitions: usize,
    has_flags: bool,
    in_class: bool,
    /// Whether a class had a bracket that regex dialects read differently, as in `[[a]]` or `[]a]`.
    /// The scanner then cannot tell where a group starts, and assumes that it starts with the
    /// pattern.
    is_ambiguous: bool,
}

impl Scanner<'_> {
    /// Processes the token that starts with `byte`, which has been consumed.
    fn token(&mut self, byte: u8) {
        match byte {
            b'\\' => self.escape(),
            b']' if self.in_class => self.in_class = false,
            b'[' => {
                let is_empty = matches!(self.rest, [b']', ..] | [b'^', b']', ..]);
                self.is_ambiguous |= self.in_class || is_empty;
                self.in_class = !self.is_ambiguous;
                self.atom();
            }
            _ if self.in_class => {}
            b'(' => self.open_group(),
            // The whole group is the operand of a repetition that follows.
            b')' => {
                let group_start = self.groups.pop().unwrap_or(0);
                let start = if self.is_ambiguous { 0 } else { group_start };
                self.atom();
                self.operand = self.shape.positions - start;
            }
            b'*' | b'+' | b'?' => self.repeat(1),
            // `{n,m}` counts as its largest bound.
            b'{' => {
                let bounds = self.braced(|byte| byte.is_ascii_digit() || b", ".contains(byte));
                let counts = bounds.split([',', ' ']).filter(|count| !count.is_empty());
                let counts = counts.map(|count| count.parse().unwrap_or(usize::MAX));
                self.repeat(counts.max().unwrap_or(1).max(1));
            }
            _ => self.atom(),
        }
    }

    /// Counts one character, class or escape.
    fn atom(&mut self) {
        self.operand = 1;
        self.shape.positions = self.shape.positions.saturating_add(1);
    }

    /// Counts a repetition operator that writes its operand out `count` times.
    fn repeat(&mut self, count: usize) {
        let added = self.operand.saturating_mul(count - 1).saturating_add(1);
        self.repetitions += 1;
        self.operand = self.operand.saturating_add(added);
        self.shape.positions = self.shape.positions.saturating_add(added);
    }

    /// Takes the text that follows an opening brace, and the closing brace.
    fn braced(&mut self, is_allowed: fn(&u8) -> bool) -> String {
        let length = self.rest.iter().take_while(|byte| is_allowed(byte)).count();
        let (inner, rest) = self.rest.split_at(length);
        self.rest = rest.strip_prefix(b"}").unwrap_or(rest);
        String::from_utf8_lossy(inner).into_owned()
    }

    /// Processes what follows a backslash.
    fn escape(&mut self) {
        match (self.rest.split_off_first(), self.rest) {
            // A numbered or named backreference.
            (Some(b'1'..=b'9' | b'k'), _) => self.shape.backtracks = true,
            // A subroutine call.
            (Some(b'g'), _) => self.shape.has_extensions = true,
            // These braces belong to the escape, and are not a repetition.
            (Some(b'p' | b'P' | b'u' | b'x'), [b'{', rest @ ..]) => {
                self.rest = rest;
                self.braced(u8::is_ascii_alphanumeric);
            }
            _ => {}
        }
        if !self.in_class {
            self.atom();
        }
    }

    /// Processes what follows an opening parenthesis.
    fn open_group(&mut self) {
        self.groups.push(self.shape.positions);
        self.atom();
        let Some(rest) = self.rest.strip_prefix(b"?") else {
            return;
        };
        self.rest = rest;
        match rest {
            // Look-ahead or look-behind.
            [b'=' | b'!', ..] | [b'<', b'=' | b'!', ..] => self.shape.backtracks = true,
            // A non-capturing, named or atomic group.
            [b':' | b'<' | b'>', ..] | [b'P', b'<', ..] => {}
            // Inline flags such as `(?i)`, or unknown syntax.
            _ => {
                let end = rest.iter().find(|byte| !b"imsuU-".contains(byte));
                self.has_flags = true;
                self.shape.has_extensions |= !matches!(end, Some(b':' | b')'));
            }
        }
    }
}
