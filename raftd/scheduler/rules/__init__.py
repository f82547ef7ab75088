"""The rules that apply commands. Only they change the state, and each must give the same result on every node.

Open ``machine`` first: it says what a rule may depend on, and lists the rule for each command.
"""
