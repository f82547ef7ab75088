"""What all commands share: options, errors, output, Ctrl-C and completion. Read `root` first, then `running`."""
