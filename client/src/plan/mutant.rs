//! Mutants: deliberate client bugs that prove the simulation can detect them.
//!
//! They can be enabled only in builds with the `mutants` feature.

catena_proto::named! {
    /// A deliberate bug in the client.
    pub enum Mutant {
        /// A write that may have been executed is reported as failed.
        UnknownToldAsFailed = "unknown-told-as-failed",
        /// A write moves to a new session although an earlier attempt may have been executed.
        SessionReplacedAfterTry = "session-replaced-after-try",
        /// A write without a session is resent after an attempt that got no response.
        OnceSentAgain = "once-sent-again",
        /// A watch resumes at the last record that it has seen instead of after it.
        WatchResumesAtSeq = "watch-resumes-at-seq",
    }
}
