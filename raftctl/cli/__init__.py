"""The CLI framework: options, error reporting, output, Ctrl-C and completion. Start with `root`, then `dispatch`."""
