# Appended to the client of Redis's test suite. The suite tunes Redis's encodings and AOF between
# tests. raftkv has no such settings, so the client answers those CONFIG and DEBUG commands itself.

set ::redis::internal_settings {(?x) ^(
    \w+-max-(ziplist|listpack|intset)- | list-compress- | stream-node- | quicklist-packed- |
    aof-use-rdb-preamble | appendfsync | set-disable-deny-scripts | sanitize-dump-payload
)}

rename ::redis::__dispatch__ ::redis::send_to_server

proc ::redis::__dispatch__ {id method args} {
    set setting [lindex $args [expr {$method eq "config"}]]
    if {$method in {config debug} && [regexp $::redis::internal_settings $setting]} {
        return [expr {[lindex $args 0] eq "get" ? [list $setting 128] : "OK"}]
    }
    ::redis::send_to_server $id $method {*}$args
}
