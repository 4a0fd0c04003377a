"""Membership changes in the simulation.

checker   derives the voters from the observed logs, and checks every change
operator  proposes random changes, wipes disks, and checks that every node is a member again in the end
"""
