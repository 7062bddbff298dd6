/* Nothing unwinds in the shipped broker. Its tables for that are not loaded, so they can be stripped. */
SECTIONS { .eh_frame 0 (INFO) : { KEEP(*(.eh_frame)) } } INSERT AFTER .comment
