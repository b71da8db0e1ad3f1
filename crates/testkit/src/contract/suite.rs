//! The list of all clauses, and the macro that creates a test for each.

/// The names of all clauses, for example `create::create_needs_a_parent`.
pub fn clauses() -> &'static [&'static str] {
    crate::contract_suite!(@all names)
}

/// Creates a module of tests, one for each clause of the contract.
///
/// `contract_suite!(memory, subject)` creates `mod memory`. The expression `subject` returns a
/// [`Subject`](crate::contract::Subject) and is evaluated for each test.
///
/// `contract_suite!(lossy memory, subject)` creates the tests for lost writes. Their subject must lose the first
/// `set_acl` request of a connection, and break that connection.
#[macro_export]
macro_rules! contract_suite {
    (lossy $module:ident, $subject:expr $(,)?) => {
        mod $module {
            use super::*;
            $crate::contract_suite! {
                @tests $subject;
                lost_writes::a_write_behind_one_of_unknown_outcome_is_not_applied,
            }
        }
    };
    ($module:ident, $subject:expr $(,)?) => {
        mod $module {
            #[allow(unused_imports)]
            use super::*;
            $crate::contract_suite!(@all tests $subject);
        }
    };
    (@tests $subject:expr; $($file:ident::$clause:ident,)*) => {
        $(
            #[test]
            fn $clause() {
                $crate::contract::run(
                    $subject,
                    |bench| ::std::boxed::Box::pin($crate::contract::$file::$clause(bench)),
                );
            }
        )*
    };
    (@names; $($file:ident::$clause:ident,)*) => {
        &[$(concat!(stringify!($file), "::", stringify!($clause))),*]
    };
    (@all $what:ident $($subject:expr)?) => {
        $crate::contract_suite! {
            @$what $($subject)?;
            acls::get_needs_read,
            acls::children_need_read,
            acls::exists_needs_read_on_newer_servers_only,
            acls::the_name_of_a_child_is_visible_regardless_of_its_acl,
            acls::set_needs_write,
            acls::create_needs_create_on_the_parent,
            acls::create_of_an_existing_node_reports_a_missing_permission,
            acls::delete_needs_delete_on_the_parent,
            acls::delete_needs_no_permission_on_the_node,
            acls::permissions_are_not_inherited,
            acls::acl_needs_read_or_admin,
            acls::set_acl_needs_admin,
            acls::a_missing_permission_is_reported_before_a_wrong_version,
            acls::an_acl_without_permissions_excludes_all_clients,
            acls::a_digest_entry_admits_only_its_user,
            acls::an_auth_entry_becomes_the_creators_digest,
            acls::an_auth_entry_without_credentials_is_refused,
            acls::an_empty_acl_is_the_default,
            acls::an_invalid_acl_entry_is_refused,
            acls::duplicate_acl_entries_are_stored_once,
            acls::only_administrators_see_password_hashes,
            acls::a_multi_needs_the_permissions_of_all_operations,
            acls::read_many_reports_a_missing_permission_per_read,
            acls::a_tree_watch_does_not_report_unreadable_nodes,
            acls::a_watch_does_not_report_unreadable_nodes,
            create::create_returns_the_path_and_the_stat,
            create::create_stores_the_data,
            create::create_may_store_nothing,
            create::create_needs_a_parent,
            create::create_does_not_change_an_existing_node,
            create::create_below_an_ephemeral_is_refused,
            create::create_uses_an_open_acl_by_default,
            create::create_after_delete_is_another_node,
            create::create_names_the_operation_and_the_path_in_errors,
            create::an_abandoned_ephemeral_node_is_deleted,
            create::a_claimed_ephemeral_node_stays,
            create::a_persistent_node_has_no_owner,
            create::containers_and_ttl_nodes_show_no_owner,
            create::containers_and_ttl_nodes_have_children,
            create::a_container_is_deleted_after_its_last_child,
            create::a_container_with_children_stays,
            create::a_ttl_node_is_deleted_when_it_expires,
            create::a_ttl_node_with_children_stays,
            create::a_ttl_node_can_be_sequential,
            create::the_longest_time_to_live_is_accepted,
            create::a_time_to_live_out_of_bounds_is_refused,
            create::a_node_of_every_mode_can_be_set_and_deleted,
            delete::delete_removes_a_leaf,
            delete::delete_needs_a_node,
            delete::delete_of_a_node_with_children_is_refused,
            delete::delete_of_a_node_that_lost_its_children_succeeds,
            delete::delete_with_the_right_version_succeeds,
            delete::delete_with_a_wrong_version_is_refused,
            delete::delete_checks_the_version_before_the_children,
            delete::a_second_delete_fails,
            ephemerals::an_ephemeral_belongs_to_its_session,
            ephemerals::an_ephemeral_ends_with_its_session,
            ephemerals::close_returns_when_the_ephemerals_are_gone,
            ephemerals::only_ephemerals_end_with_the_session,
            ephemerals::others_may_set_and_delete_an_ephemeral,
            ephemerals::ephemerals_lists_own_nodes_in_order,
            ephemerals::ephemerals_are_those_at_or_below_the_path,
            ephemerals::ephemerals_may_be_empty,
            ephemerals::a_multi_can_create_an_ephemeral,
            limits::a_million_bytes_fit_into_a_node,
            limits::a_too_large_request_is_refused_without_side_effects,
            limits::unusual_names_are_valid,
            limits::long_names_and_deep_paths_work,
            limits::bad_paths_are_refused_before_sending,
            limits::a_bare_prefix_is_for_sequential_creates_only,
            limits::a_call_past_its_deadline_is_not_sent,
            multi::multi_applies_all_operations_and_replies_in_order,
            multi::a_refused_multi_changes_nothing,
            multi::the_first_failed_operation_is_named,
            multi::a_multi_fails_where_create_fails,
            multi::a_multi_fails_where_set_fails,
            multi::a_multi_fails_where_delete_fails,
            multi::a_multi_fails_if_a_check_fails,
            multi::a_check_alone_changes_nothing,
            multi::later_operations_see_the_effects_of_earlier_ones,
            multi::later_operations_fail_because_of_earlier_ones,
            multi::an_empty_multi_returns_nothing,
            multi::all_operations_are_one_transaction,
            multi::a_create_in_a_multi_returns_its_stat_or_none,
            multi::a_set_in_a_multi_returns_its_stat,
            multi::sequential_creates_in_a_multi_count_each_other,
            multi::a_refused_multi_uses_no_number,
            multi::a_multi_can_create_a_container,
            multi::a_negative_version_refuses_the_whole_multi,
            multi::a_bad_path_refuses_the_whole_multi,
            multi::a_multi_can_have_hundreds_of_operations,
            order::many_creates_are_numbered_in_the_order_of_the_calls,
            order::replies_may_be_awaited_in_any_order,
            order::a_read_sees_the_write_called_before_it,
            order::a_read_does_not_see_the_write_called_after_it,
            order::writes_apply_in_the_order_of_the_calls,
            order::operations_of_all_kinds_keep_their_order,
            order::a_refused_call_does_not_delay_the_next,
            order::a_watch_is_set_in_the_order_of_the_calls,
            order::sync_shows_writes_confirmed_to_others,
            order::sync_needs_no_node,
            order::sync_changes_nothing,
            order::a_write_behind_one_that_was_not_sent_is_not_sent,
            read::get_returns_the_data_of_the_last_set,
            read::get_needs_a_node,
            read::exists_returns_none_for_a_missing_node,
            read::children_are_names_in_ascending_order,
            read::children_are_one_level_deep,
            read::a_leaf_has_no_children,
            read::children_need_a_node,
            read::thousands_of_children_are_listed,
            read::acl_returns_what_create_set,
            read::acl_needs_a_node,
            read_many::read_many_replies_in_the_order_of_the_reads,
            read_many::read_many_of_nothing_is_nothing,
            read_many::read_many_reports_errors_per_read,
            read_many::read_many_reads_hundreds_of_nodes,
            read_many::read_many_may_read_a_node_twice,
            read_many::read_many_can_exceed_the_size_of_one_request,
            read_many::read_many_can_exceed_the_size_of_one_reply,
            read_many::read_many_sees_the_write_called_before_it,
            sequences::numbers_start_at_zero_and_have_ten_digits,
            sequences::numbers_increase_by_one,
            sequences::plain_creates_count_too,
            sequences::deletes_do_not_count,
            sequences::refused_creates_do_not_count,
            sequences::grandchildren_do_not_count,
            sequences::all_prefixes_modes_and_sessions_share_the_numbers,
            sequences::a_bare_prefix_makes_the_number_the_name,
            sequences::a_sequential_ephemeral_belongs_to_its_session,
            sequences::numbers_start_again_below_a_new_parent,
            sequences::a_number_that_is_taken_is_refused,
            sequences::a_sequential_create_needs_a_parent,
            sequences::a_sequential_node_behaves_like_others,
            sessions::a_session_describes_itself,
            sessions::a_connection_describes_itself,
            sessions::all_paths_of_a_cell_have_one_session,
            sessions::two_connections_have_two_sessions,
            sessions::a_session_owns_its_ephemerals_only,
            sessions::a_write_proves_the_session_alive,
            sessions::a_read_does_not_prove_the_session_alive,
            sessions::a_request_of_another_session_is_refused,
            sessions::a_lease_on_a_node_just_seen_starts_from_the_last_write,
            sessions::a_lease_ends_with_its_node,
            sessions::a_session_names_its_cell,
            sessions::a_connection_says_where_its_cells_are,
            sessions::close_ends_the_session,
            sessions::a_closed_connection_refuses_every_operation,
            sessions::a_second_close_succeeds,
            sessions::calls_made_before_close_get_replies,
            sessions::close_does_not_affect_other_connections,
            stats::a_new_node_starts_all_its_counters,
            stats::set_changes_only_the_data_fields,
            stats::set_acl_changes_only_the_acl_version,
            stats::a_new_child_changes_only_the_child_fields,
            stats::a_deleted_child_changes_only_the_child_fields,
            stats::the_child_version_counts_creates_and_deletes,
            stats::changes_of_a_child_do_not_affect_its_parent,
            stats::a_refused_write_changes_no_stat,
            stats::the_end_of_a_session_counts_as_deletes,
            stats::transaction_ids_grow_with_every_write,
            stats::all_reads_return_the_same_stat,
            stats::all_sessions_see_the_same_stat,
            tree_watches::a_tree_watch_reports_changes_below_its_node,
            tree_watches::a_tree_watch_reports_changes_of_its_own_node,
            tree_watches::a_tree_watch_survives_the_deletion_of_its_node,
            tree_watches::a_tree_watch_names_its_path,
            tree_watches::a_tree_watch_ignores_siblings,
            tree_watches::a_tree_watch_ignores_acls_and_refused_writes,
            tree_watches::a_tree_watch_reports_the_operations_of_a_multi_in_order,
            tree_watches::a_tree_watch_reports_changes_by_others,
            tree_watches::a_tree_watch_reports_many_changes_in_order,
            tree_watches::a_tree_watch_is_no_later_than_the_reply,
            tree_watches::two_tree_watches_on_a_path_report_the_same,
            tree_watches::dropping_a_tree_watch_does_not_affect_another,
            tree_watches::a_tree_watch_set_right_after_another_was_dropped_works,
            tree_watches::tree_watches_may_overlap,
            tree_watches::a_tree_watch_ends_with_its_session,
            tree_watches::get_watch_on_the_path_of_a_tree_watch_leaves_it_alive,
            tree_watches::exists_watch_on_the_path_of_a_tree_watch_leaves_it_alive,
            tree_watches::children_watch_on_the_path_of_a_tree_watch_leaves_it_alive,
            tree_watches::a_tree_watch_on_the_path_of_a_get_watch_leaves_it_alive,
            tree_watches::a_tree_watch_on_the_path_of_an_exists_watch_leaves_it_alive,
            tree_watches::a_tree_watch_on_the_path_of_a_children_watch_leaves_it_alive,
            tree_watches::exists_watch_of_a_missing_node_works_beside_a_tree_watch,
            tree_watches::dropping_a_one_shot_watch_leaves_the_tree_watch_alive,
            tree_watches::dropping_a_tree_watch_does_not_affect_earlier_one_shot_watches,
            tree_watches::dropping_a_tree_watch_does_not_affect_later_one_shot_watches,
            tree_watches::one_shot_watches_below_a_tree_watch_fire,
            tree_watches::no_read_after_an_event_is_older_than_that_event,
            watches::get_watch_fires_for_new_data,
            watches::get_watch_fires_for_a_deletion,
            watches::get_watch_needs_a_node,
            watches::get_watch_ignores_children,
            watches::exists_watch_fires_for_a_creation,
            watches::exists_watch_fires_for_a_creation_whose_parent_was_missing,
            watches::exists_watch_fires_for_new_data,
            watches::exists_watch_fires_for_a_deletion,
            watches::exists_watch_ignores_children,
            watches::children_watch_fires_for_a_new_child,
            watches::children_watch_fires_for_a_deleted_child,
            watches::children_watch_fires_for_the_nodes_deletion,
            watches::children_watch_needs_a_node,
            watches::children_watch_ignores_data_and_grandchildren,
            watches::watches_ignore_siblings_and_similar_names,
            watches::set_acl_fires_no_watch,
            watches::refused_writes_fire_no_watch,
            watches::a_watch_can_be_set_again_after_it_fired,
            watches::a_watch_names_its_path,
            watches::watches_fire_for_changes_by_others,
            watches::watches_fire_for_the_end_of_an_ephemeral,
            watches::watches_fire_for_the_operations_of_a_multi,
            watches::a_watch_is_no_later_than_the_reply_to_our_write,
            watches::a_watch_is_no_later_than_the_read_that_shows_the_change,
            watches::two_watches_on_a_path_both_fire,
            watches::watches_of_all_kinds_on_a_path_fire,
            watches::dropping_a_watch_does_not_affect_another,
            watches::dropping_a_watch_does_not_affect_other_kinds,
            watches::a_watch_set_right_after_another_was_dropped_fires,
            watches::a_watch_set_while_another_is_dropped_fires,
            watches::a_watch_can_be_dropped_after_it_fired,
            watches::watches_on_many_paths_all_fire,
            watches::watches_report_the_end_of_their_session,
            write::set_needs_a_node,
            write::set_with_the_right_version_replaces_the_data,
            write::set_with_a_wrong_version_is_refused,
            write::set_with_any_version_replaces_the_data,
            write::set_counts_even_if_the_data_is_the_same,
            write::set_may_empty_a_node,
            write::set_keeps_the_children,
            write::set_acl_replaces_the_acl,
            write::set_acl_needs_a_node,
            write::set_acl_compares_the_acl_version,
            write::a_negative_version_is_refused,
        }
    };
}

#[cfg(test)]
mod tests {
    use super::clauses;

    /// A clause that is not in the list would never run.
    #[test]
    fn every_clause_is_in_the_list() {
        let sources = [
            ("acls", include_str!("acls.rs")),
            ("create", include_str!("create.rs")),
            ("delete", include_str!("delete.rs")),
            ("ephemerals", include_str!("ephemerals.rs")),
            ("limits", include_str!("limits.rs")),
            ("multi", include_str!("multi.rs")),
            ("order", include_str!("order.rs")),
            ("read", include_str!("read.rs")),
            ("read_many", include_str!("read_many.rs")),
            ("sequences", include_str!("sequences.rs")),
            ("sessions", include_str!("sessions.rs")),
            ("stats", include_str!("stats.rs")),
            ("tree_watches", include_str!("tree_watches.rs")),
            ("watches", include_str!("watches.rs")),
            ("write", include_str!("write.rs")),
        ];
        let mut written = Vec::new();
        for (file, source) in sources {
            let names = source.lines().filter_map(|line| line.strip_prefix("pub async fn "));
            written.extend(
                names.filter_map(|rest| Some(format!("{file}::{}", rest.split_once('(')?.0))),
            );
        }
        assert_eq!(written, clauses());
        let lossy = include_str!("lost_writes.rs").matches("pub async fn ").count();
        assert_eq!(include_str!("suite.rs").matches(concat!("lost_writes", "::")).count(), lossy);
    }
}
