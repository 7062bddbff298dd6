//! The end offsets of a log: appended, written and durable. They are distinct types without
//! conversions, so that they cannot be confused.

use std::fmt;

macro_rules! end {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(pub i64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

end! {
    /// The log end offset: the next offset to be assigned. The order of all records below it is
    /// fixed.
    LogEndOffset
}
end! {
    /// The offset below which all data survives a process crash. Never exceeds [`LogEndOffset`].
    WrittenOffset
}
end! {
    /// The offset below which all data is fsynced and survives power loss. Never exceeds
    /// [`WrittenOffset`].
    DurableOffset
}
