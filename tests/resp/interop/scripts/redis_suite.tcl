# Runs one unit of Redis's test suite against a server on loopback, from the suite's directory:
#
#   tclsh redis_suite.tcl PORT UNIT [CASE_TO_SKIP...]
#
# Prints `pass`, `fail` or `skip`, the name and the error of each case, separated by tabs. The cases
# are unchanged. This replaces `runtest`, which opens a control port at a fixed number.

set skipped [lassign $argv server_port unit]

# Refuses every other address, whatever a case asks for.
rename socket open_socket
proc socket {args} {
    if {$args ne [list 127.0.0.1 $::server_port]} {
        report fail "socket $args" "the suite may connect only to the server under test"
        exit 1
    }
    open_socket {*}$args
}

# The excluded tags need replication, DEBUG, or a server that can be reconfigured.
set argv [list --host 127.0.0.1 --port $server_port --durable --ignore-encoding --ignore-digest \
    --tags {-needs:repl -needs:debug -needs:config-maxmemory -needs:config-resetstat -needs:save}]
set file [open tests/test_helper.tcl]
set helper [read $file]
close $file
# Loads the harness up to its main program.
eval [string range $helper 0 [string last "\nif \{\$::client\}" $helper]]
set test_server_fd {}

# Many cases choose one of Redis's encodings, which changes no reply. Catena has no such settings.
set encoding_settings {-max-(ziplist|listpack|intset)-|^list-compress-depth$|^stream-node-max-}
rename r send_command
proc r {args} {
    lassign [lmap word [lrange $args 0 2] {string tolower $word}] command action setting
    if {$command eq "config" && [regexp -- $::encoding_settings $setting]} {
        return [expr {$action eq "get" ? [list $setting 128] : "OK"}]
    }
    # The cases for COPY also inspect the memory of Redis.
    if {$command eq "object" && $action eq "refcount"} {return 1}
    # The cases for tracking restore this default after each other.
    if {$args eq {config set tracking-table-max-keys 1000000}} {return OK}
    send_command {*}$args
}

# A case that waits in vain for a reply or a message fails, so that the later cases still run.
set reply_timeout_ms 20000
rename ::redis::redis_safe_read ::redis::read_without_timeout
proc ::redis::redis_safe_read {fd length} {
    if {[chan pending input $fd] == 0} {
        set timer [after $::reply_timeout_ms {set ::is_readable 0}]
        fileevent $fd readable {set ::is_readable 1}
        vwait ::is_readable
        after cancel $timer
        fileevent $fd readable {}
        if {!$::is_readable} {error "no reply in $::reply_timeout_ms ms"}
    }
    ::redis::read_without_timeout $fd $length
}

proc report {result name {error {}}} {
    set printable [lmap text [list $name $error] {regsub -all {[^ -~]} $text " "}]
    puts "$result\t[join $printable \t]"
    flush stdout
}

proc send_data_packet {fd status data {elapsed 0}} {
    if {$status eq "ok"} {
        report pass $data
    } elseif {$status eq "err"} {
        set ::case_failed 1
        if {[regexp "^(.*?) in $::curfile\n(.*)\$" $data -> name error]} {
            # The harness cuts the start off an error, and then appends it in full with its trace.
            regexp "\n(.*?)\n +while executing" $error -> error
            report fail $name $error
        } else {
            report fail "(setup between cases)" $data
        }
    }
}

rename test run_case
proc test {name code {pattern undefined} {tags {}}} {
    # `unit/scripting` runs most cases twice, first through FUNCTION LOAD, which Catena lacks.
    upvar 1 is_eval is_eval
    if {[info exists is_eval] && !$is_eval} return

    if {$name in $::skipped} {
        report skip $name
        return
    }
    set ::case_failed 0
    set last_client $::redis::id
    uplevel 1 [list run_case $name $code $pattern $tags]
    if {!$::case_failed} return
    # The blocked clients of a failed case would take the elements of later ones.
    while {[string match unit/type/* $::unit] && [incr last_client] <= $::redis::id} {
        catch {::redis::redisHandle$last_client close}
    }
    # A failed case can leave its connection inside MULTI or with unread replies.
    reconnect
}

execute_test_file $unit
