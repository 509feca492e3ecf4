//! The upgrade steps of the changelog, as edits of the programs of the release.
//!
//! An edit of a page sees only the code of its Rust blocks, without `//! ` and without the `# ` of
//! hidden lines. After a run, `target/compatibility/programs/released` has that code, under the
//! name of the page and with its line numbers.

/// Replaces every occurrence of `old` in some files of the release. Each of them must have one.
pub(crate) struct Edit {
    /// Paths in the release, such as `docs/guide.md` or `examples/02_skip_or_wait.rs`.
    pub(crate) files: &'static [&'static str],
    pub(crate) old: &'static str,
    pub(crate) new: &'static str,
}

/// The edits, in the order in which they are applied. A comment names the step of each group.
pub(crate) const EDITS: &[Edit] = &[];
