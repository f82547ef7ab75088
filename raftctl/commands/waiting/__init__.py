"""How commands wait for tasks and jobs, and what they print meanwhile and afterwards. Read `wait` first."""
