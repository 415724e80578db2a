//! Conformance suite: checks the contract of [`catena_chainnode::engine::Engine`] on every engine.
//!
//! - `views`: snapshot isolation during concurrent writes;
//! - `pages`: limits, directions and edge cases of range reads;
//! - `sizes`: measurements and estimates of key ranges;
//! - `expiry_index`: searches for expired rows;
//! - `split`: the child's state, and the handover of expiry entries;
//! - `merge`: the end of the right shard, and the move of deadlines;
//! - `transactions`: open records across splits, wipes and restarts;
//! - `crash`: recovery after a kill, and detection of corruption.
//!
//! Random histories, with restarts and power cuts, are in `jepsen/tests/engine_model`.

#![allow(
    clippy::disallowed_methods,
    reason = "the suite copies directories and runs concurrent writers and readers"
)]
#![allow(
    clippy::print_stdout,
    reason = "the child process prints its progress for the parent that kills it"
)]

mod crash;
mod expiry_index;
mod fixtures;
mod merge;
mod pages;
mod sizes;
mod split;
mod transactions;
mod views;

/// Runs each test on each engine: `fjall::pages::…`, `sled::pages::…`, `memory::pages::…`.
macro_rules! conforms {
    ($($module:ident: $($(#[$tier:meta])? $test:ident),+;)+) => {
        conforms!(@engine fjall Fjall $($module: $($(#[$tier])? $test),+;)+);
        conforms!(@engine sled Sled $($module: $($(#[$tier])? $test),+;)+);
        conforms!(@engine memory Memory $($module: $($(#[$tier])? $test),+;)+);
    };
    (@engine $name:ident $kind:ident $($module:ident: $($(#[$tier:meta])? $test:ident),+;)+) => {
        mod $name {
            $(mod $module {
                $(#[test] $(#[$tier])?
                fn $test() {
                    crate::engine_conformance::$module::$test(catena_chainnode::engine::EngineKind::$kind);
                })+
            })+
        }
    };
}

conforms! {
    expiry_index: stale_entries_are_removed_and_expired_rows_stay;
    pages: a_page_ends_at_its_limit_and_reports_more, empty_and_reversed_ranges_give_empty_pages, a_long_range_is_wiped_and_its_neighbours_stay,
        steps_over_deleted_keys_add_up_to_the_range;
    sizes: a_small_range_is_measured_exactly, an_estimate_follows_writes_deletes_wipes_and_restarts;
    split: the_child_starts_with_the_progress_and_sessions_of_its_parent,
        each_half_finds_exactly_its_own_expired_keys,
        a_key_that_is_rewritten_with_the_same_deadline_still_expires,
        both_halves_can_split_again_during_a_handover,
        a_wipe_of_one_half_leaves_the_other_its_keys,
        a_crash_keeps_all_of_a_split_or_none_and_the_handover_resumes;
    merge: the_left_shard_finds_all_keys_at_their_deadlines,
        sessions_end_and_dependencies_pass_to_the_left_shard,
        a_merge_after_the_handover_takes_one_step,
        overdue_keys_expire_although_their_entries_get_one_deadline,
        a_deadline_before_the_shift_itself_still_expires,
        later_writes_repairs_and_wipes_keep_their_deadlines,
        a_shift_resumes_after_a_crash_at_any_step,
        a_split_can_undo_a_merge_during_its_handover;
    transactions: a_split_copies_open_records_a_wipe_removes_them_and_a_restart_keeps_them,
        dependencies_only_advance_and_pass_to_the_child_of_a_split;
    views: #[ignore = "slow"] a_view_does_not_change,
        #[ignore = "slow"] rows_and_progress_are_from_one_snapshot;
    crash: #[ignore = "slow"] a_killed_process_keeps_a_prefix,
        a_flipped_bit_is_never_read,
        a_corrupt_table_list_is_refused,
        a_directory_cannot_be_opened_twice;
}

#[test]
#[ignore = "not a test: the process that the crash tests start and kill"]
fn helper_writes_until_killed() {
    crash::write_until_killed();
}
