//! An empty crate whose manifest gives shared dependencies the same features in every build, so
//! that selecting other packages does not recompile them. See `docs/internals/builds.md`.
//!
//! It is a dependency of each binary, but only a dev-dependency of each library, whose users
//! therefore do not compile it.
