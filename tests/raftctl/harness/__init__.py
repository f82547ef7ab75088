"""A cluster of real nodes in the process of a test, for the tests of the SDK and the commands.

- ``cluster``: starts and stops nodes, chooses the leader, and starts and ends tasks.
- ``node``: one real member or worker, without timeouts that could pass on a busy machine.
- ``faults``: counts the calls of clients, and makes a node hang, refuse or lie.
- ``slots``: slots without processes, in which the test acts as the task.
- ``functions``: runs Python functions in these slots.
"""
