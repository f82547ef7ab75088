"""What an interpreter takes from the submitter: its settings, main file and variables. Start with ``main_program``."""
