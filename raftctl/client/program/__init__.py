"""What tasks get from the program that submits them: directory, environment, modules. Read `surroundings` first."""
